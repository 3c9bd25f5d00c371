# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for the demo of two-phase distillation (docs/method.md), with four frame pairs per clip."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.003, warmup_steps: 20}
steps: 200
global_batch_size: 16
dropout: 0.3
log_every: 20
sampling: {spacing: segments, num_frames: 4, frame_offset: 2, resize: [48, 48], crop: 48, area: [0.7, 1.0]}
