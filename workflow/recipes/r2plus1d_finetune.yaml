# yaml-language-server: $schema=../schemas/recipe.json
# Fine-tuning of R(2+1)D on Kinetics after pretraining on Sports-1M. An epoch is 488 steps, as in r2plus1d.yaml.
source: "R(2+1)D (Tran et al. 2018), section 4.4: 0.001, divided by 10 every 4 epochs, 15 epochs; all else as in section 4.1"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4}   # as r2plus1d
schedule:
  name: step
  lr: 0.001       # per 32 clips; a tenth of the rate for training from scratch
  base_batch_size: 32
  milestones: [1952, 3904, 5856]   # epochs 4, 8, 12
  gamma: 0.1
steps: 7320              # 15 epochs
global_batch_size: 2048       # as r2plus1d
micro_batch_size: 32
batch_norm_momentum: 0.1
sampling: {num_frames: 32, stride: 1, resize: [128, 171], crop: 112}
dropout: 0.0
precision: bfloat16
