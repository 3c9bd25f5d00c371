# yaml-language-server: $schema=../schemas/recipe.json
# Fine-tuning on long clips after training on short ones (R(2+1)D, Table 3). We infer the number of epochs from the
# reported training times. Training on 32 frames from scratch takes 59.8 h for 45 epochs, or 1.33 h per epoch. The
# 8-frame network takes 11.8 h, or 20.5 h including fine-tuning. This gives (20.5 − 11.8) / 1.33 = 6.5 epochs of 488
# steps.
source: "R(2+1)D (Tran et al. 2018), section 4.3, Table 3: length by its hours; rate of section 4.4, its steps in proportion"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4}   # as r2plus1d
schedule:
  name: step
  lr: 0.001       # per 32 clips; the fine-tuning rate of section 4.4
  base_batch_size: 32
  milestones: [846, 1692, 2538]    # rescaled from epochs 4, 8 and 12 of 15 (section 4.4)
  gamma: 0.1
steps: 3172              # 6.5 epochs
global_batch_size: 2048       # as r2plus1d
micro_batch_size: 32
batch_norm_momentum: 0.1
sampling: {num_frames: 32, stride: 1, resize: [128, 171], crop: 112}
dropout: 0.0
precision: bfloat16
