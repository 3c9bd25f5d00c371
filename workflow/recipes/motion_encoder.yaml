# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen to train in minutes on one CPU core; not tuned."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.01, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.01, warmup_steps: 100}
steps: 4500
global_batch_size: 16
dropout: 0.0
log_every: 100
sampling: {spacing: segments, num_frames: 1, frame_offset: 1, crop: 96, short_side: [96, 96]}
