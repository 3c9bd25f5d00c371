# yaml-language-server: $schema=../schemas/experiments.json
# S3D-G (Xie et al. 2018): Tables 1 … 5. S3D and S3D-G are those of the paper (footnote 5, sections 4.4 and 4.6), not TF-slim's. On
# Kinetics-400 all networks and both modalities share one recipe (section 3.2; "other settings are the same as the RGB
# experiments", section 5.1), and all start from Inception-v1 trained on ImageNet (section 4.3, Table 4).
_kinetics: &kinetics
  stage: train_baseline
  dataset: kinetics400
  frame_format: square256_25fps
  init_from: imagenet
  recipe: s3dg
  protocols: [all_frames_250]

_flow: &flow
  <<: *kinetics
  stage: train_teacher
  modality: flow
  motion: tvl1

# Table 1 (the arrow of time) trains on normal clips, and evaluates on both normal and reversed clips.
i3d_rgb_k400:
  <<: *kinetics
  description: "I3D, spatial stream"
  model: {name: i3d}
  protocols: [all_frames_250, all_frames_250_reversed]
  released: {weights: deepmind/i3d_rgb_imagenet, frame_format: short256_25fps, recipe: i3d_rgb}   # DeepMind keeps the aspect ratio

i2d_k400:
  <<: *kinetics
  description: "I2D: I3D without time"
  model: {name: i2d}
  protocols: [all_frames_250, all_frames_250_reversed]

# Tables 2 and 4.
s3d_k400:
  <<: *kinetics
  description: "S3D (temporal convolutions in all four branches)"
  model: {name: s3d_paper}

s3dg_k400:
  <<: *kinetics
  description: "S3D-G as printed, spatial stream"
  model: {name: s3dg_paper}

i3d_flow_k400:
  <<: *flow
  description: "I3D, temporal stream"
  model: {name: i3d}
  released: {weights: deepmind/i3d_flow_imagenet, frame_format: short256_25fps, recipe: i3d_flow}

s3dg_flow_k400:
  <<: *flow
  description: "S3D-G as printed, temporal stream"
  model: {name: s3dg_paper}

# I3D with the schedules of its own paper (Carreira and Zisserman 2017), in which the flow stream has one warm restart.
i3d_rgb_own_recipe_k400:
  <<: *kinetics
  description: "I3D, spatial stream, by its own recipe"
  model: {name: i3d}
  frame_format: short256_25fps
  recipe: i3d_rgb
  released: {weights: deepmind/i3d_rgb_imagenet}

i3d_flow_own_recipe_k400:
  <<: *flow
  description: "I3D, temporal stream, by its own recipe"
  model: {name: i3d}
  frame_format: short256_25fps
  recipe: i3d_flow
  released: {weights: deepmind/i3d_flow_imagenet}

i3d_scratch_k400:
  <<: *kinetics
  description: "I3D, spatial stream, by its own recipe and without ImageNet"
  model: {name: i3d}
  frame_format: short256_25fps
  init_from: random
  recipe: i3d_rgb
  released: {weights: deepmind/i3d_rgb_scratch}

i3d_two_stream_k400:
  description: "I3D, two-stream"
  members: [i3d_rgb_k400, i3d_flow_k400]
  average: logits       # as in evaluate_sample.py of github.com/deepmind/kinetics-i3d
  protocols: [all_frames_250]

s3dg_two_stream_k400:
  description: "S3D-G as printed, two-stream"
  members: [s3dg_k400, s3dg_flow_k400]
  protocols: [all_frames_250]

# Section 4.6 mentions different gate positions and pooling methods, but reports no results for them.
s3dg_gates_in_branches_k400:
  <<: *kinetics
  description: "S3D-G with its gates at the end of each branch, as released"
  model: {name: s3dg_paper, options: {gates: branches}}

s3dg_gates_after_blocks_k400:
  <<: *kinetics
  description: "S3D-G with one gate after each block"
  model: {name: s3dg_paper, options: {gates: blocks}}

s3dg_gates_over_space_k400:
  <<: *kinetics
  description: "S3D-G whose gates average over space alone"
  model: {name: s3dg_paper, options: {gate_pooling: space}}

s3dg_gates_over_time_k400:
  <<: *kinetics
  description: "S3D-G whose gates average over time alone"
  model: {name: s3dg_paper, options: {gate_pooling: time}}

# Table 3, and Table 1 on Something-something.
_something: &something
  stage: train_baseline
  dataset: something_v1
  frame_format: short256_native
  init_from: imagenet
  recipe: something_something
  protocols: [all_frames_64]

i3d_something:
  <<: *something
  description: "I3D on Something-something"
  model: {name: i3d}
  protocols: [all_frames_64, all_frames_64_reversed]

i2d_something:
  <<: *something
  description: "I2D on Something-something"
  model: {name: i2d}
  protocols: [all_frames_64, all_frames_64_reversed]
  features: [MaxPool_5a_2x2]   # Figure 7

s3d_something:
  <<: *something
  description: "S3D on Something-something"
  model: {name: s3d_paper}
  features: [MaxPool_3a_3x3, MaxPool_4a_3x3, MaxPool_5a_2x2, Mixed_5c]

s3dg_something:
  <<: *something
  description: "S3D-G on Something-something"
  model: {name: s3dg_paper}
  protocols: [all_frames_64, all_frames_64_unlabeled]

# Table 5: the average over the three splits.
_splits: &splits
  stage: finetune
  frame_format: square256_25fps
  recipe: s3dg_finetune
  splits: [1, 2, 3]
  protocols: [all_frames]

s3dg_ucf101:
  <<: *splits
  description: "S3D-G from Kinetics-400 on UCF101, three splits"
  dataset: ucf101
  model: {name: s3dg_paper}
  init_from: s3dg_k400

s3dg_hmdb51:
  <<: *splits
  description: "S3D-G from Kinetics-400 on HMDB51, three splits"
  dataset: hmdb51
  model: {name: s3dg_paper}
  init_from: s3dg_k400

i3d_ucf101:
  <<: *splits
  description: "I3D from Kinetics-400 on UCF101, three splits"
  dataset: ucf101
  model: {name: i3d}
  init_from: i3d_rgb_k400

i3d_hmdb51:
  <<: *splits
  description: "I3D from Kinetics-400 on HMDB51, three splits"
  dataset: hmdb51
  model: {name: i3d}
  init_from: i3d_rgb_k400
