# yaml-language-server: $schema=../schemas/recipe.json
# Long clips from a network that was trained on short ones (R(2+1)D, Table 3). Its length is not printed, but the hours are:
# 32 frames from random weights take 59.8 h for 45 epochs, 1.33 h each; the 8-frame network takes 11.8 h, and fine-tuned 20.5 h
# in all. (20.5 − 11.8) h / 1.33 h = 6.5 epochs of 488 steps.
source: "R(2+1)D (Tran et al. 2018), section 4.3, Table 3: length by its hours; rate of section 4.4, its steps in proportion"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4}   # as r2plus1d
schedule:
  name: step
  lr: 0.001       # section 4.4's for fine-tuning, of a GPU's 32 clips
  base_batch_size: 32
  milestones: [846, 1692, 2538]    # section 4.4: epochs 4, 8, 12 of 15, in proportion
  gamma: 0.1
steps: 3172              # 6.5 epochs
global_batch_size: 2048       # as r2plus1d
micro_batch_size: 32
batch_norm_momentum: 0.1
sampling: {num_frames: 32, stride: 1, resize: [128, 171], crop: 112}
dropout: 0.0
precision: bfloat16
