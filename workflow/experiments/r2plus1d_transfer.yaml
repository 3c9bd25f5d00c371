# yaml-language-server: $schema=../schemas/experiments.json
# R(2+1)D (Tran et al. 2018) on Sports-1M (Table 4), and its transfer to Kinetics (Table 5) and to UCF101 and HMDB51
# (Table 6, averaged over three splits). The networks that are trained on Kinetics from scratch are in resnets.yaml.
_sports1m: &sports1m
  dataset: sports1m
  frame_format: short128_native
  recipe: r2plus1d
  protocols: [hundred_clips]     # section 4.4: the videos are minutes long

_spatial: &spatial
  <<: *sports1m
  stage: train_baseline
  model: {name: r2plus1d_34}

_temporal: &temporal
  <<: *sports1m
  stage: train_teacher
  modality: flow
  motion: farneback
  model: {name: r2plus1d_34}

r3d_34_8f_sports1m:
  <<: *spatial
  description: "R3D, 34 layers, 8 frames, on Sports-1M"
  model: {name: r3d_34}
  overrides: {sampling: {num_frames: 8}}

r2plus1d_34_8f_rgb_sports1m:
  <<: *spatial
  description: "R(2+1)D, 34 layers, 8 frames, RGB, on Sports-1M"
  overrides: {sampling: {num_frames: 8}}

r2plus1d_34_8f_flow_sports1m:
  <<: *temporal
  description: "R(2+1)D, 34 layers, 8 frames, Farneback flow, on Sports-1M"
  overrides: {sampling: {num_frames: 8}}

r2plus1d_34_8f_two_stream_sports1m:
  description: "R(2+1)D, 34 layers, 8 frames, two-stream, on Sports-1M"
  members: [r2plus1d_34_8f_rgb_sports1m, r2plus1d_34_8f_flow_sports1m]
  protocols: [hundred_clips]

r2plus1d_34_32f_rgb_sports1m:
  <<: *spatial
  description: "R(2+1)D, 34 layers, 32 frames, RGB, on Sports-1M"
  overrides: {sampling: {num_frames: 32}}

r2plus1d_34_32f_flow_sports1m:
  <<: *temporal
  description: "R(2+1)D, 34 layers, 32 frames, Farneback flow, on Sports-1M"
  overrides: {sampling: {num_frames: 32}}

r2plus1d_34_32f_two_stream_sports1m:
  description: "R(2+1)D, 34 layers, 32 frames, two-stream, on Sports-1M"
  members: [r2plus1d_34_32f_rgb_sports1m, r2plus1d_34_32f_flow_sports1m]
  protocols: [hundred_clips]

_tuned: &tuned
  stage: finetune
  frame_format: short128_native
  model: {name: r2plus1d_34}
  protocols: [hundred_clips, ten_clips]   # the first approximates the authors' dense prediction (see the tables' notes)

r2plus1d_34_rgb_sports1m_k400:
  <<: *tuned
  description: "R(2+1)D, 34 layers, 32 frames, RGB, from Sports-1M on Kinetics-400"
  dataset: kinetics400
  frame_format: short128_15fps
  recipe: r2plus1d_finetune
  init_from: r2plus1d_34_32f_rgb_sports1m
  released: {weights: vmz/r2plus1d_34_sports1m}

r2plus1d_34_flow_sports1m_k400:
  <<: *tuned
  description: "R(2+1)D, 34 layers, 32 frames, Farneback flow, from Sports-1M on Kinetics-400"
  dataset: kinetics400
  frame_format: short128_15fps
  modality: flow
  motion: farneback
  recipe: r2plus1d_finetune
  init_from: r2plus1d_34_32f_flow_sports1m

r2plus1d_34_two_stream_sports1m_k400:
  description: "R(2+1)D, 34 layers, two-stream, from Sports-1M on Kinetics-400"
  members: [r2plus1d_34_rgb_sports1m_k400, r2plus1d_34_flow_sports1m_k400]
  protocols: [hundred_clips, ten_clips]

_splits: &splits
  <<: *tuned
  splits: [1, 2, 3]

r2plus1d_34_rgb_sports1m_ucf101:
  <<: *splits
  description: "R(2+1)D, 34 layers, RGB, from Sports-1M on UCF101, three splits"
  dataset: ucf101
  recipe: r2plus1d_ucf101
  init_from: r2plus1d_34_32f_rgb_sports1m

r2plus1d_34_flow_sports1m_ucf101:
  <<: *splits
  description: "R(2+1)D, 34 layers, Farneback flow, from Sports-1M on UCF101, three splits"
  dataset: ucf101
  recipe: r2plus1d_ucf101
  modality: flow
  motion: farneback
  init_from: r2plus1d_34_32f_flow_sports1m

r2plus1d_34_two_stream_sports1m_ucf101:
  description: "R(2+1)D, 34 layers, two-stream, from Sports-1M on UCF101, three splits"
  members: [r2plus1d_34_rgb_sports1m_ucf101, r2plus1d_34_flow_sports1m_ucf101]
  protocols: [hundred_clips, ten_clips]

r2plus1d_34_rgb_sports1m_hmdb51:
  <<: *splits
  description: "R(2+1)D, 34 layers, RGB, from Sports-1M on HMDB51, three splits"
  dataset: hmdb51
  recipe: r2plus1d_hmdb51
  init_from: r2plus1d_34_32f_rgb_sports1m

r2plus1d_34_flow_sports1m_hmdb51:
  <<: *splits
  description: "R(2+1)D, 34 layers, Farneback flow, from Sports-1M on HMDB51, three splits"
  dataset: hmdb51
  recipe: r2plus1d_hmdb51
  modality: flow
  motion: farneback
  init_from: r2plus1d_34_32f_flow_sports1m

r2plus1d_34_two_stream_sports1m_hmdb51:
  description: "R(2+1)D, 34 layers, two-stream, from Sports-1M on HMDB51, three splits"
  members: [r2plus1d_34_rgb_sports1m_hmdb51, r2plus1d_34_flow_sports1m_hmdb51]
  protocols: [hundred_clips, ten_clips]

r2plus1d_34_rgb_k400_ucf101:
  <<: *splits
  description: "R(2+1)D, 34 layers, RGB, from Kinetics-400 on UCF101, three splits"
  dataset: ucf101
  recipe: r2plus1d_ucf101
  init_from: r2plus1d_34_rgb_k400

r2plus1d_34_flow_k400_ucf101:
  <<: *splits
  description: "R(2+1)D, 34 layers, Farneback flow, from Kinetics-400 on UCF101, three splits"
  dataset: ucf101
  recipe: r2plus1d_ucf101
  modality: flow
  motion: farneback
  init_from: r2plus1d_34_flow_k400

r2plus1d_34_two_stream_k400_ucf101:
  description: "R(2+1)D, 34 layers, two-stream, from Kinetics-400 on UCF101, three splits"
  members: [r2plus1d_34_rgb_k400_ucf101, r2plus1d_34_flow_k400_ucf101]
  protocols: [hundred_clips, ten_clips]

r2plus1d_34_rgb_k400_hmdb51:
  <<: *splits
  description: "R(2+1)D, 34 layers, RGB, from Kinetics-400 on HMDB51, three splits"
  dataset: hmdb51
  recipe: r2plus1d_hmdb51
  init_from: r2plus1d_34_rgb_k400

r2plus1d_34_flow_k400_hmdb51:
  <<: *splits
  description: "R(2+1)D, 34 layers, Farneback flow, from Kinetics-400 on HMDB51, three splits"
  dataset: hmdb51
  recipe: r2plus1d_hmdb51
  modality: flow
  motion: farneback
  init_from: r2plus1d_34_flow_k400

r2plus1d_34_two_stream_k400_hmdb51:
  description: "R(2+1)D, 34 layers, two-stream, from Kinetics-400 on HMDB51, three splits"
  members: [r2plus1d_34_rgb_k400_hmdb51, r2plus1d_34_flow_k400_hmdb51]
  protocols: [hundred_clips, ten_clips]
