# yaml-language-server: $schema=../schemas/recipe.json
# A linear probe on UCF101, with the backbone in eval mode. HMDB51 uses the same number of epochs. The input size comes
# from the paper, and all other settings but the learning rate from the released code: 4 × 50 epochs of 37.25 steps
# (9,537 videos).
source: "MoDist, section 4.2 (protocol and 32×8 inputs); the rate is ours; all else of its release, MaCLR: configs/UCF101/SLOW_32x8_R50_CLSONLY.yaml and slowfast/config/defaults.py"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.0}   # Nesterov: defaults.py, SOLVER.NESTEROV
# The release applies a learning rate of 32 to the raw features of its own checkpoint, and CVRL to L2-normalized ones.
# That rate depends on the scale of the features, which another pretraining does not share. This one is for standardized
# features (`normalize_features`), and was chosen on the demo's training videos (benchmarks/linear_probe.py checks it).
# Every linear probe uses this optimizer and schedule, without dropout.
schedule: {name: cosine, lr: 0.1}
steps: 7450
global_batch_size: 256
micro_batch_size: 16     # affects only memory use, because the BatchNorm statistics are frozen
sampling:
  num_frames: 32
  stride: 8
  fps: 30  # defaults.py, DATA.TARGET_FPS
  pad_mode: clamp        # slowfast/datasets/decoder.py
  crop: 224
  short_side: [256, 256]
  area: [0.3, 1.0]       # TRAIN_JITTER_AREAS
  aspect: [0.5, 2.0]     # TRAIN_JITTER_ASPECT_RATIOS
dropout: 0.0
precision: bfloat16
