# yaml-language-server: $schema=../schemas/recipe.json
# PySlowFast's Slow-R50 8×8, MoDist's supervised baseline. An epoch of Kinetics-400 is 240,000 / 64 = 3,750 steps.
source: "facebookresearch/SlowFast, configs/Kinetics/SLOW_8x8_R50.yaml"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4, weight_decay_norm: 0.0}
schedule:
  name: cosine
  lr: 0.1         # at a batch of 64
  warmup_steps: 127500   # 34 epochs
  warmup_start_lr: 0.01
steps: 735000            # 196 epochs
global_batch_size: 64
micro_batch_size: 8      # 8 GPUs × 8 clips
precise_bn_batches: 200   # BN.USE_PRECISE_STATS, NUM_BATCHES_PRECISE
# The frame rate is TARGET_FPS (slowfast/config/defaults.py). Short videos repeat their last frame
# (slowfast/datasets/decoder.py).
sampling: {num_frames: 8, stride: 8, fps: 30, pad_mode: clamp, crop: 224, short_side: [256, 320]}
dropout: 0.5
precision: bfloat16
