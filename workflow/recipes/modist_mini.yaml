# yaml-language-server: $schema=../schemas/recipe.json
# MoDist's ablations train for 100 epochs on 60,000 videos ("K400-mini", section 4.1), with 59 steps per epoch. All
# other settings match modist.yaml.
source: "MoDist, sections 4.1 and 4.2 (Table 3); rate, batch, warm-up and decay of CVRL (Qian et al. 2021)"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-6}
schedule:
  name: cosine
  lr: 0.32
  warmup_steps: 295      # 5 epochs
steps: 5900              # 100 epochs
global_batch_size: 1024
sync_bn: true
sampling:
  num_frames: 8
  stride: 8
  fps: 30   # TARGET_FPS of the release (amazon-science/self-supervised-maclr, slowfast/config/defaults.py)
  pad_mode: clamp         # PySlowFast, slowfast/datasets/decoder.py, on which the release is built
  crop: 224
  short_side: [256, 256]
  area: [0.3, 1.0]
  aspect: [0.5, 2.0]
  color_jitter: {brightness: 0.4, contrast: 0.4, saturation: 0.4, jitter: 0.8, grayscale_prob: 0.2, blur: 0.5}   # MoDist, section 4.1
dropout: 0.0
precision: bfloat16
