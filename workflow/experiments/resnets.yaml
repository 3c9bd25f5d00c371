# yaml-language-server: $schema=../schemas/experiments.json
# R(2+1)D (Tran et al. 2018) on Kinetics-400. This file has the twelve 18-layer networks of Table 2 with 8 and 16
# frames, training and fine-tuning on longer clips, and two-stream models with Farneback flow.
_resnet: &resnet
  stage: train_baseline
  dataset: kinetics400
  frame_format: short128_15fps
  recipe: r2plus1d
  protocols: [ten_clips]
_frames_8: &frames_8 {<<: *resnet, overrides: {sampling: {num_frames: 8}}}
_frames_16: &frames_16 {<<: *resnet, overrides: {sampling: {num_frames: 16}}}

r2d_18_8f_k400: {<<: *frames_8, description: "R2D, 18 layers, 8 frames", model: {name: r2d_18, options: {num_frames: 8}}}
r2d_18_16f_k400: {<<: *frames_16, description: "R2D, 18 layers, 16 frames", model: {name: r2d_18, options: {num_frames: 16}}}
f_r2d_18_8f_k400: {<<: *frames_8, description: "f-R2D, 18 layers, 8 frames", model: {name: f_r2d_18}}
f_r2d_18_16f_k400: {<<: *frames_16, description: "f-R2D, 18 layers, 16 frames", model: {name: f_r2d_18}}
r3d_18_8f_k400: {<<: *frames_8, description: "R3D, 18 layers, 8 frames", model: {name: r3d_18}}
r3d_18_16f_k400: {<<: *frames_16, description: "R3D, 18 layers, 16 frames", model: {name: r3d_18}}
mc2_18_8f_k400: {<<: *frames_8, description: "MC2, 18 layers, 8 frames", model: {name: mc2_18}}
mc2_18_16f_k400: {<<: *frames_16, description: "MC2, 18 layers, 16 frames", model: {name: mc2_18}}
mc3_18_8f_k400: {<<: *frames_8, description: "MC3, 18 layers, 8 frames", model: {name: mc3_18}}
mc3_18_16f_k400: {<<: *frames_16, description: "MC3, 18 layers, 16 frames", model: {name: mc3_18}}
mc4_18_8f_k400: {<<: *frames_8, description: "MC4, 18 layers, 8 frames", model: {name: mc4_18}}
mc4_18_16f_k400: {<<: *frames_16, description: "MC4, 18 layers, 16 frames", model: {name: mc4_18}}
mc5_18_8f_k400: {<<: *frames_8, description: "MC5, 18 layers, 8 frames", model: {name: mc5_18}}
mc5_18_16f_k400: {<<: *frames_16, description: "MC5, 18 layers, 16 frames", model: {name: mc5_18}}
rmc2_18_8f_k400: {<<: *frames_8, description: "rMC2, 18 layers, 8 frames", model: {name: rmc2_18}}
rmc2_18_16f_k400: {<<: *frames_16, description: "rMC2, 18 layers, 16 frames", model: {name: rmc2_18}}
rmc3_18_8f_k400: {<<: *frames_8, description: "rMC3, 18 layers, 8 frames", model: {name: rmc3_18}}
rmc3_18_16f_k400: {<<: *frames_16, description: "rMC3, 18 layers, 16 frames", model: {name: rmc3_18}}
rmc4_18_8f_k400: {<<: *frames_8, description: "rMC4, 18 layers, 8 frames", model: {name: rmc4_18}}
rmc4_18_16f_k400: {<<: *frames_16, description: "rMC4, 18 layers, 16 frames", model: {name: rmc4_18}}
rmc5_18_8f_k400: {<<: *frames_8, description: "rMC5, 18 layers, 8 frames", model: {name: rmc5_18}}
rmc5_18_16f_k400: {<<: *frames_16, description: "rMC5, 18 layers, 16 frames", model: {name: rmc5_18}}
r2plus1d_18_8f_k400:
  {<<: *frames_8, description: "R(2+1)D, 18 layers, 8 frames", model: {name: r2plus1d_18}, protocols: [ten_clips, ten_clips_32f]}
r2plus1d_18_16f_k400: {<<: *frames_16, description: "R(2+1)D, 18 layers, 16 frames", model: {name: r2plus1d_18}}

r2plus1d_18_24f_k400:
  <<: *resnet
  description: "R(2+1)D, 18 layers, 24 frames (Fig. 5)"
  model: {name: r2plus1d_18}
  overrides: {sampling: {num_frames: 24}}

r2plus1d_18_32f_k400:
  <<: *resnet
  description: "R(2+1)D, 18 layers, 32 frames (Fig. 5, Table 3)"
  model: {name: r2plus1d_18}
  overrides: {sampling: {num_frames: 32}}
  protocols: [ten_clips, one_clip, five_clips, twenty_clips, fifty_clips, hundred_clips]

r2plus1d_18_40f_k400:
  <<: *resnet
  description: "R(2+1)D, 18 layers, 40 frames (Fig. 5)"
  model: {name: r2plus1d_18}
  overrides: {sampling: {num_frames: 40}}

r2plus1d_18_48f_k400:
  <<: *resnet
  description: "R(2+1)D, 18 layers, 48 frames (Fig. 5)"
  model: {name: r2plus1d_18}
  overrides: {sampling: {num_frames: 48}}

r2plus1d_18_8f_to_32f_k400:
  <<: *resnet
  description: "R(2+1)D, 18 layers, trained on 8 frames, fine-tuned on 32 (Table 3)"
  stage: finetune
  model: {name: r2plus1d_18}
  recipe: r2plus1d_long
  init_from: r2plus1d_18_8f_k400

# Figure 3 shows the training and test error with 18 and 34 layers. It gives no clip length, so we use 16 frames as in
# Table 2.
r3d_34_16f_k400: {<<: *frames_16, description: "R3D, 34 layers, 16 frames (Fig. 3)", model: {name: r3d_34}}
r2plus1d_34_16f_k400: {<<: *frames_16, description: "R(2+1)D, 34 layers, 16 frames (Fig. 3)", model: {name: r2plus1d_34}}

# Table 5. The first protocol approximates the authors' dense prediction (see the table's notes).
r2plus1d_34_rgb_k400:
  <<: *resnet
  description: "R(2+1)D, 34 layers, 32 frames, RGB, from scratch"
  model: {name: r2plus1d_34}
  overrides: {sampling: {num_frames: 32}}
  protocols: [hundred_clips, ten_clips]
  released: {weights: vmz/r2plus1d_34}

r2plus1d_34_flow_k400:
  <<: *resnet
  description: "R(2+1)D, 34 layers, 32 frames, Farneback flow, from scratch"
  stage: train_teacher
  modality: flow
  motion: farneback
  model: {name: r2plus1d_34}
  overrides: {sampling: {num_frames: 32}}
  protocols: [hundred_clips, ten_clips]

r2plus1d_34_two_stream_k400:
  description: "R(2+1)D, 34 layers, two-stream"
  members: [r2plus1d_34_rgb_k400, r2plus1d_34_flow_k400]
  protocols: [hundred_clips, ten_clips]
