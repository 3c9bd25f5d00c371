# yaml-language-server: $schema=../schemas/recipe.json
source: "The demo's recipe, sized so that all of `claim_jhmdb` takes about two hours of CPU time (docs/earlier-experiments.md)."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.003, warmup_steps: 20}
steps: 1000
global_batch_size: 16
dropout: 0.3
log_every: 20
val_every: 0
# The aspect ratio of a crop stays within 15% of the videos' 4:3.
sampling: {spacing: segments, num_frames: 4, frame_offset: 2, resize: [48, 48], crop: 48, area: [0.35, 1.0], aspect: [1.13, 1.53]}
