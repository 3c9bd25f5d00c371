# yaml-language-server: $schema=../schemas/recipe.json
# A linear probe on Something-Something V2. The paper gives a recipe only for full fine-tuning, whose dropout and
# learning rate keep a classifier on standardized features from converging. We take its clips and its 22 epochs of
# 168,913 videos, and train as every linear probe does (modist_linear.yaml).
source: "MoDist, section 4.3: 16×8, 22 epochs; the optimizer, schedule and batch size are those of our other linear probes"
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.0}
schedule: {name: cosine, lr: 0.1}
steps: 14516
global_batch_size: 256
micro_batch_size: 16     # affects only memory use, because the BatchNorm statistics are frozen
sampling: {num_frames: 16, spacing: segments, flip: false, crop: 224, short_side: [256, 320]}
dropout: 0.0
precision: bfloat16
