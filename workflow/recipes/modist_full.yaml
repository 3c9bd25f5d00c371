# yaml-language-server: $schema=../schemas/recipe.json
# Full fine-tuning on UCF101. HMDB51 uses the same number of epochs. The input size comes from the paper, and all other
# settings from the released code: 10 × 20 epochs of 149 steps (9,537 videos), including 1.7 × 20 epochs of warm-up.
source: "MoDist, section 4.2 (protocol and 32×8 inputs); all else of its release, MaCLR: configs/UCF101/SLOW_32x8_R50.yaml and slowfast/config/defaults.py"
optimizer:
  name: sgd
  momentum: 0.9
  nesterov: true         # defaults.py, SOLVER.NESTEROV
  weight_decay: 1.0e-4
  weight_decay_norm: 0.0 # defaults.py, BN.WEIGHT_DECAY
schedule: {name: cosine, lr: 0.01, warmup_steps: 5066, warmup_start_lr: 0.001}
steps: 29800
global_batch_size: 64
micro_batch_size: 8      # 8 GPUs × 8 clips
precise_bn_batches: 200   # BN.USE_PRECISE_STATS, NUM_BATCHES_PRECISE
sampling:
  num_frames: 32
  stride: 8
  fps: 30  # defaults.py, DATA.TARGET_FPS
  pad_mode: clamp        # slowfast/datasets/decoder.py
  crop: 224
  short_side: [256, 256]
  area: [0.3, 1.0]       # TRAIN_JITTER_AREAS
  aspect: [0.5, 2.0]     # TRAIN_JITTER_ASPECT_RATIOS
  # The probabilities are COLOR_JITTER.PROB and GRAYSCALE.PROB. The strengths come from defaults.py, which has no blur.
  color_jitter: {brightness: 0.4, contrast: 0.4, saturation: 0.4, jitter: 0.6, grayscale_prob: 0.5}
dropout: 0.5
precision: bfloat16
