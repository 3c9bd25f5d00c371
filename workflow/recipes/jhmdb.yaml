# yaml-language-server: $schema=../schemas/recipe.json
# Detectors on JHMDB and UCF101-24. S3D-G trained for 600,000 asynchronous steps on 11 GPUs, which synchronous training
# cannot reproduce. We use the length of D3D's fine-tuning on datasets of this size instead.
source: "S3D-G (Xie et al. 2018), section 5.3: 20 frames, from Kinetics-400; D3D (Stroud et al. 2020), section 5.4: 10k steps of 60 clips"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule: {name: step, lr: 0.01, milestones: [7500], gamma: 0.1}
steps: 10000
global_batch_size: 60
micro_batch_size: 6
sampling: {num_frames: 20, stride: 1, pad_mode: clamp, crop: 224, short_side: [240, 288]}
dropout: 0.2
precision: bfloat16
