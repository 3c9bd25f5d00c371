# yaml-language-server: $schema=../schemas/recipe.json
source: "The classifier on the frozen motion encoder. Its settings were chosen on training clips of three datasets (docs/results.md)."
optimizer: {name: adamw, beta2: 0.99, weight_decay: 0.01}
schedule: {name: cosine, lr: 0.03}
epochs: 6
min_steps: 60
global_batch_size: 16
dropout: 0.0
log_every: 5
# A validation curve would take a large part of so short a training.
val_every: 0
sampling: {spacing: segments, num_frames: 16, frame_offset: 2, interpolate: true, resize: [96, 96], crop: 96}
