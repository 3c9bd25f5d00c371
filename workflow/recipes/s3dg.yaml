# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G, S3D, I3D and I2D on full Kinetics (Tables 1, 2 and 4). Flow models use the same recipe ("other settings are the
# same as the RGB experiments", section 5.1). The paper gives no step counts for the full dataset, so we use those of
# I3D.
source: "S3D-G (Xie et al. 2018), section 3.2; step counts taken from I3D's RGB stream (google-deepmind/kinetics-i3d, README.md)"
optimizer:
  name: sgd
  momentum: 0.9          # section 3.2
  weight_decay: 1.0e-7   # released code (tensorflow/models, research/slim/nets/s3dg.py)
schedule:
  name: step
  lr: 0.1         # section 3.2
  milestones: [97000, 108000]   # taken from I3D
  gamma: 0.1
steps: 115000            # taken from I3D
global_batch_size: 336        # 56 GPUs × 6 clips (section 3.2)
micro_batch_size: 6      # each GPU normalizes its own 6 clips
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # section 3.2
dropout: 0.2             # keep probability 0.8 (s3dg.py)
precision: bfloat16
