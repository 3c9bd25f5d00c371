# yaml-language-server: $schema=../schemas/recipe.json
# A linear classifier on frozen features in eval mode, for UCF101 (HMDB51: as many epochs). The paper prints the inputs, the
# authors' release the rest: 4 × 50 epochs of 9,537 training videos, 37.25 steps each.
source: "MoDist, section 4.2 (protocol and 32×8 inputs); all else of its release, MaCLR: configs/UCF101/SLOW_32x8_R50_CLSONLY.yaml and slowfast/config/defaults.py"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.0}   # Nesterov: defaults.py, SOLVER.NESTEROV
schedule: {name: cosine, lr: 32.0}
steps: 7450
global_batch_size: 256
micro_batch_size: 16     # decides only the memory, because the backbone's statistics are fixed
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
