# yaml-language-server: $schema=../schemas/experiments.json
# D3D fine-tuned on UCF101 and HMDB51 without a teacher (D3D, Table 4, which reports top-1 accuracy on split 1).
_finetune: &finetune
  stage: finetune
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  recipe: d3d_finetune
  protocols: [all_frames]

d3d_ucf101:
  <<: *finetune
  description: D3D from Kinetics-400 on UCF101
  dataset: ucf101
  init_from: d3d_k400

d3d_k600_ucf101:
  <<: *finetune
  description: D3D from Kinetics-600 on UCF101
  dataset: ucf101
  init_from: d3d_k600

d3d_hmdb51:
  <<: *finetune
  description: D3D from Kinetics-400 on HMDB51
  dataset: hmdb51
  init_from: d3d_k400

d3d_k600_hmdb51:
  <<: *finetune
  description: D3D from Kinetics-600 on HMDB51
  dataset: hmdb51
  init_from: d3d_k600

d3d_d3d_ucf101:
  description: D3D + D3D (Kinetics-400 and Kinetics-600) on UCF101
  members: [d3d_ucf101, d3d_k600_ucf101]
  protocols: [all_frames]

d3d_d3d_hmdb51:
  description: D3D + D3D (Kinetics-400 and Kinetics-600) on HMDB51
  members: [d3d_hmdb51, d3d_k600_hmdb51]
  protocols: [all_frames]

# These variants use all three splits, because Table 5 of S3D-G reports their average.

d3d_ucf101_splits:
  <<: *finetune
  description: D3D from Kinetics-400 on UCF101, three splits
  dataset: ucf101
  init_from: d3d_k400
  splits: [1, 2, 3]

d3d_k600_ucf101_splits:
  <<: *finetune
  description: D3D from Kinetics-600 on UCF101, three splits
  dataset: ucf101
  init_from: d3d_k600
  splits: [1, 2, 3]

d3d_hmdb51_splits:
  <<: *finetune
  description: D3D from Kinetics-400 on HMDB51, three splits
  dataset: hmdb51
  init_from: d3d_k400
  splits: [1, 2, 3]

d3d_k600_hmdb51_splits:
  <<: *finetune
  description: D3D from Kinetics-600 on HMDB51, three splits
  dataset: hmdb51
  init_from: d3d_k600
  splits: [1, 2, 3]

d3d_d3d_ucf101_splits:
  description: D3D + D3D (Kinetics-400 and Kinetics-600) on UCF101, three splits
  members: [d3d_ucf101_splits, d3d_k600_ucf101_splits]
  protocols: [all_frames]

d3d_d3d_hmdb51_splits:
  description: D3D + D3D (Kinetics-400 and Kinetics-600) on HMDB51, three splits
  members: [d3d_hmdb51_splits, d3d_k600_hmdb51_splits]
  protocols: [all_frames]
