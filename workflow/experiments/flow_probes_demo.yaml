# yaml-language-server: $schema=../schemas/experiments.json
# These flow probes test in which layers distillation adds motion information to the networks of demo_d3d. The decoder's
# width is reduced to match the networks.
_probe: &probe
  stage: finetune
  dataset: synthetic
  frame_format: short64_native
  model: {name: s3dg_slim, options: {depth_multiplier: 0.25, temporal_init: random}}
  motion: tvl1_small
  recipe: demo_probe
  seeds: [0, 1, 2]   # seeds 0 and 1 probe the matching networks; seed 2 probes the first again
  protocols: [two_clips]
_read: &read {name: flow_regression, decoder: pwc, decoder_width: 0.25, ce_weight: 0.0, freeze_backbone: true}

baseline_flow_probe_3a_demo:
  <<: *probe
  description: "The baseline's features at 3A, frozen"
  init_from: baseline_demo
  objective: {<<: *read, endpoint: MaxPool_3a_3x3}

baseline_flow_probe_3c_demo:
  <<: *probe
  description: "The baseline's features at 3C, frozen"
  init_from: baseline_demo
  objective: {<<: *read, endpoint: Mixed_3c}

baseline_flow_probe_4c_demo:
  <<: *probe
  description: "The baseline's features at 4C, frozen"
  init_from: baseline_demo
  objective: {<<: *read, endpoint: Mixed_4c}

baseline_flow_probe_4f_demo:
  <<: *probe
  description: "The baseline's features at 4F, frozen"
  init_from: baseline_demo
  objective: {<<: *read, endpoint: Mixed_4f}

d3d_flow_probe_3a_demo:
  <<: *probe
  description: "D3D's features at 3A, frozen"
  init_from: d3d_demo
  objective: {<<: *read, endpoint: MaxPool_3a_3x3}

d3d_flow_probe_3c_demo:
  <<: *probe
  description: "D3D's features at 3C, frozen"
  init_from: d3d_demo
  objective: {<<: *read, endpoint: Mixed_3c}

d3d_flow_probe_4c_demo:
  <<: *probe
  description: "D3D's features at 4C, frozen"
  init_from: d3d_demo
  objective: {<<: *read, endpoint: Mixed_4c}

d3d_flow_probe_4f_demo:
  <<: *probe
  description: "D3D's features at 4F, frozen"
  init_from: d3d_demo
  objective: {<<: *read, endpoint: Mixed_4f}

# The flow stream serves as a reference, because its input is the flow that the probe predicts (D3D, Table 1).
teacher_flow_probe_3a_demo:
  <<: *probe
  description: "The flow stream's features at 3A, frozen"
  modality: flow
  init_from: teacher_demo
  objective: {<<: *read, endpoint: MaxPool_3a_3x3}

# Flow probes for demo_modist, whose networks take 8 frames with a stride of 2.
_modist: &modist
  <<: *probe
  model: {name: modist_r18, options: {width: 16, zero_init_final_norm: false}}
  overrides: {sampling: {num_frames: 8, stride: 2}}

modist_flow_probe_res2_demo:
  <<: *modist
  description: "MoDist's features at res2, frozen"
  init_from: modist_demo
  objective: {<<: *read, endpoint: res2}

modist_flow_probe_res3_demo:
  <<: *modist
  description: "MoDist's features at res3, frozen"
  init_from: modist_demo
  objective: {<<: *read, endpoint: res3}

modist_flow_probe_res4_demo:
  <<: *modist
  description: "MoDist's features at res4, frozen"
  init_from: modist_demo
  objective: {<<: *read, endpoint: res4}

rgb_only_flow_probe_res2_demo:
  <<: *modist
  description: "RGB-only's features at res2, frozen"
  init_from: rgb_only_demo
  objective: {<<: *read, endpoint: res2}

rgb_only_flow_probe_res3_demo:
  <<: *modist
  description: "RGB-only's features at res3, frozen"
  init_from: rgb_only_demo
  objective: {<<: *read, endpoint: res3}

rgb_only_flow_probe_res4_demo:
  <<: *modist
  description: "RGB-only's features at res4, frozen"
  init_from: rgb_only_demo
  objective: {<<: *read, endpoint: res4}
