# yaml-language-server: $schema=../schemas/recipe.json
source: "The preset `small` of distill_NAME. Its learning rates were chosen on training clips of JHMDB (docs/negative-results.md)."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.006, warmup_steps: 20}
epochs: 150
min_steps: 1500
global_batch_size: 16
dropout: 0.3
log_every: 20
sampling: {spacing: segments, num_frames: 4, frame_offset: 2, interpolate: true, short_side: [48, 48], crop: 48, area: [0.25, 1.0], color_mixing: true}
