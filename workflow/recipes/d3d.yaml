# yaml-language-server: $schema=../schemas/recipe.json
# D3D on Kinetics uses "the same S3D-G hyperparameters", for 140k steps on 64 GPUs with 6 clips each. The teacher, the
# student and the baseline share this recipe, so they see the same number of clips.
source: "D3D (Stroud et al. 2020), section 5.3; S3D-G (Xie et al. 2018), section 3.2"
optimizer:
  name: sgd
  momentum: 0.9          # S3D-G section 3.2
  weight_decay: 1.0e-7   # released code (tensorflow/models, research/slim/nets/s3dg.py)
schedule:
  name: step
  lr: 0.1         # S3D-G section 3.2
  # The papers give no milestones for 140k steps, so we rescale those of S3D-G (60k and 70k of 80k steps).
  milestones: [105000, 122500]
  gamma: 0.1
steps: 140000            # D3D section 5.3
global_batch_size: 384        # 64 GPUs × 6 clips (D3D section 5.3)
micro_batch_size: 6      # each GPU normalizes its own 6 clips
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2             # keep probability 0.8 (s3dg.py)
precision: bfloat16
