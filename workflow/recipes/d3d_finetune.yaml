# yaml-language-server: $schema=../schemas/recipe.json
# Fine-tuning of D3D on UCF101 and HMDB51.
source: "D3D (Stroud et al. 2020), section 5.4: 10k steps on 10 GPUs × 6; rates of S3D-G (Xie et al. 2018), section 5.2"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule:
  name: step
  lr: 0.01        # S3D-G uses 0.01 for 6k steps and 0.001 for 2k, which we rescale to 10k steps
  milestones: [7500]
  gamma: 0.1
steps: 10000             # D3D section 5.4
global_batch_size: 60         # 10 GPUs × 6 clips
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
