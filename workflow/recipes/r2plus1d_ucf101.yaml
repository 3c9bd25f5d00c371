# yaml-language-server: $schema=../schemas/recipe.json
# R(2+1)D on UCF101 (Table 6). The paper gives no schedule, so we follow VMZ's script for 34 layers and 32 frames. An
# epoch is 100,000 clips, or 100,000 / 32 = 3,125 steps.
source: "R(2+1)D (Tran et al. 2018), section 4.4; every number from facebookresearch/VMZ, scripts/finetune_ucf101.sh"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.005}   # Nesterov: tools/train_net.py
schedule:
  name: step
  lr: 0.0001      # per 4 clips; train_net.py multiplies it by the number of GPUs (8)
  base_batch_size: 4
  milestones: [6250, 12500, 18750]   # epochs 2, 4, 6 (step_epoch 2)
  gamma: 0.1
steps: 25000             # 8 epochs
global_batch_size: 32         # 8 GPUs × 4 clips
micro_batch_size: 4
batch_norm_momentum: 0.1 # VMZ: 0.9 in Caffe2's convention
sampling: {num_frames: 32, stride: 1, resize: [128, 171], crop: 112}
dropout: 0.0
precision: bfloat16
