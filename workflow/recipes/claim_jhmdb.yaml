# yaml-language-server: $schema=../schemas/recipe.json
source: "The demo's recipe, sized so that all of `claim_jhmdb` takes about an hour of CPU time (docs/results.md)."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.003, warmup_steps: 20}
steps: 500
global_batch_size: 16
dropout: 0.3
log_every: 20
val_every: 0
sampling: {spacing: segments, num_frames: 4, frame_offset: 2, resize: [32, 32], crop: 32, area: [0.7, 1.0]}
