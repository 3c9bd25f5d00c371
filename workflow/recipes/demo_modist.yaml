# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for the synthetic set on two CPU cores; the shape is MoDist's (SGD, cosine, two clips of each video)."
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-6}
schedule: {name: cosine, lr: 0.06, warmup_steps: 50}
steps: 600
global_batch_size: 24
sync_bn: true
precise_bn_batches: 20
sampling:
  num_frames: 8
  stride: 2
  pad_mode: clamp
  crop: 56
  short_side: [64, 72]
  color_jitter: {brightness: 0.4, contrast: 0.4, saturation: 0.4, jitter: 0.8, grayscale_prob: 0.2, blur: 0.5}   # MoDist, section 4.1
dropout: 0.0
precision: bfloat16
save_every: 100
