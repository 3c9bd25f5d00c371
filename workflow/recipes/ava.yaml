# yaml-language-server: $schema=../schemas/recipe.json
# MoDist's detector on AVA v2.1. There are 193,301 training keyframes with annotated or proposed boxes, so an epoch has
# 3,020 steps.
source: >-
  MoDist (Xiao et al. 2021), section 4.4: 20 epochs, batch 64, rate 0.1, 8 frames, every eighth. What it does not print is that of
  facebookresearch/SlowFast, configs/AVA/SLOW_8x8_R50_SHORT.yaml and SLOWFAST_32x2_R50_SHORT.yaml
# PySlowFast defaults to Nesterov momentum and no weight decay on normalization layers (slowfast/config/defaults.py).
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 1.0e-7, weight_decay_norm: 0.0}
schedule:
  name: step
  lr: 0.1
  milestones: [30200, 45300]   # after 10 and 15 epochs
  gamma: 0.1
  warmup_steps: 15100          # 5 epochs
  warmup_start_lr: 0.000125
steps: 60400                   # 20 epochs
global_batch_size: 64
micro_batch_size: 8            # 8 GPUs × 8 clips
sampling: {num_frames: 8, stride: 8, fps: 30, pad_mode: clamp, crop: 224, short_side: [256, 320]}
dropout: 0.5
precision: bfloat16
