# yaml-language-server: $schema=../schemas/experiments.json
# A flow probe measures how much motion information a layer contains, by training a decoder without temporal
# convolutions to predict TV-L1 flow from it (D3D, sections 3.1, 3.2 and 5.2). The fine-tuned variants also train the
# network up to that layer.
_probe: &probe
  stage: finetune
  dataset: kinetics400
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  motion: tvl1
  recipe: d3d_flow_probe
  protocols: [one_clip]   # 64 frames, as in training; the paper does not specify its evaluation clips
_at_3a: &at_3a {name: flow_regression, endpoint: MaxPool_3a_3x3, ce_weight: 0.0, freeze_backbone: true}

# Table 1 compares three decoders at layer 3A. As a reference, it also probes the flow stream, whose input is the
# target.
baseline_flow_probe_simple_k400:
  <<: *probe
  description: "S3D-G's features at 3A, Simple decoder"
  init_from: baseline_k400
  objective: {<<: *at_3a, decoder: simple}

baseline_flow_probe_spatial_k400:
  <<: *probe
  description: "S3D-G's features at 3A, Spatial decoder"
  init_from: baseline_k400
  objective: {<<: *at_3a, decoder: spatial}

d3d_flow_probe_simple_k400:
  <<: *probe
  description: "D3D's features at 3A, Simple decoder"
  init_from: d3d_k400
  objective: {<<: *at_3a, decoder: simple}

teacher_flow_probe_pwc_k400:
  <<: *probe
  description: "The flow stream's features at 3A, PWC decoder"
  modality: flow
  init_from: teacher_k400
  objective: {<<: *at_3a, decoder: pwc}

# Figure 4: the PWC decoder at each layer.
_s3dg: &s3dg {<<: *probe, init_from: baseline_k400}
_d3d: &d3d {<<: *probe, init_from: d3d_k400}
_frozen: &frozen {name: flow_regression, decoder: pwc, ce_weight: 0.0, freeze_backbone: true}
_tuned: &tuned {name: flow_regression, decoder: pwc, ce_weight: 0.0, freeze_backbone: false}

baseline_flow_probe_pwc_1a_k400:
  {<<: *s3dg, description: "S3D-G's features at 1A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_1a_7x7}}
baseline_flow_probe_pwc_2a_k400:
  {<<: *s3dg, description: "S3D-G's features at 2A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_2a_3x3}}
baseline_flow_probe_pwc_2b_k400:
  {<<: *s3dg, description: "S3D-G's features at 2B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_2b_1x1}}
baseline_flow_probe_pwc_2c_k400:
  {<<: *s3dg, description: "S3D-G's features at 2C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_2c_3x3}}
baseline_flow_probe_pwc_k400:
  {<<: *s3dg, description: "S3D-G's features at 3A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_3a_3x3}}
baseline_flow_probe_pwc_3b_k400:
  {<<: *s3dg, description: "S3D-G's features at 3B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_3b}}
baseline_flow_probe_pwc_3c_k400:
  {<<: *s3dg, description: "S3D-G's features at 3C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_3c}}
baseline_flow_probe_pwc_4a_k400:
  {<<: *s3dg, description: "S3D-G's features at 4A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_4a_3x3}}
baseline_flow_probe_pwc_4b_k400:
  {<<: *s3dg, description: "S3D-G's features at 4B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4b}}
baseline_flow_probe_pwc_4c_k400:
  {<<: *s3dg, description: "S3D-G's features at 4C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4c}}
baseline_flow_probe_pwc_4d_k400:
  {<<: *s3dg, description: "S3D-G's features at 4D, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4d}}
baseline_flow_probe_pwc_4e_k400:
  {<<: *s3dg, description: "S3D-G's features at 4E, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4e}}
baseline_flow_probe_pwc_4f_k400:
  {<<: *s3dg, description: "S3D-G's features at 4F, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4f}}
baseline_flow_probe_pwc_5a_k400:
  {<<: *s3dg, description: "S3D-G's features at 5A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_5a_2x2}}
baseline_flow_probe_pwc_5b_k400:
  {<<: *s3dg, description: "S3D-G's features at 5B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_5b}}
baseline_flow_probe_pwc_5c_k400:
  {<<: *s3dg, description: "S3D-G's features at 5C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_5c}}

baseline_flow_tuned_pwc_1a_k400:
  {<<: *s3dg, description: "S3D-G's features at 1A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_1a_7x7}}
baseline_flow_tuned_pwc_2a_k400:
  {<<: *s3dg, description: "S3D-G's features at 2A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_2a_3x3}}
baseline_flow_tuned_pwc_2b_k400:
  {<<: *s3dg, description: "S3D-G's features at 2B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_2b_1x1}}
baseline_flow_tuned_pwc_2c_k400:
  {<<: *s3dg, description: "S3D-G's features at 2C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_2c_3x3}}
baseline_flow_tuned_pwc_3a_k400:
  {<<: *s3dg, description: "S3D-G's features at 3A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_3a_3x3}}
baseline_flow_tuned_pwc_3b_k400:
  {<<: *s3dg, description: "S3D-G's features at 3B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_3b}}
baseline_flow_tuned_pwc_3c_k400:
  {<<: *s3dg, description: "S3D-G's features at 3C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_3c}}
baseline_flow_tuned_pwc_4a_k400:
  {<<: *s3dg, description: "S3D-G's features at 4A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_4a_3x3}}
baseline_flow_tuned_pwc_4b_k400:
  {<<: *s3dg, description: "S3D-G's features at 4B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4b}}
baseline_flow_tuned_pwc_4c_k400:
  {<<: *s3dg, description: "S3D-G's features at 4C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4c}}
baseline_flow_tuned_pwc_4d_k400:
  {<<: *s3dg, description: "S3D-G's features at 4D, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4d}}
baseline_flow_tuned_pwc_4e_k400:
  {<<: *s3dg, description: "S3D-G's features at 4E, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4e}}
baseline_flow_tuned_pwc_4f_k400:
  {<<: *s3dg, description: "S3D-G's features at 4F, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4f}}
baseline_flow_tuned_pwc_5a_k400:
  {<<: *s3dg, description: "S3D-G's features at 5A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_5a_2x2}}
baseline_flow_tuned_pwc_5b_k400:
  {<<: *s3dg, description: "S3D-G's features at 5B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_5b}}
baseline_flow_tuned_pwc_5c_k400:
  {<<: *s3dg, description: "S3D-G's features at 5C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_5c}}

d3d_flow_probe_pwc_1a_k400:
  {<<: *d3d, description: "D3D's features at 1A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_1a_7x7}}
d3d_flow_probe_pwc_2a_k400:
  {<<: *d3d, description: "D3D's features at 2A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_2a_3x3}}
d3d_flow_probe_pwc_2b_k400:
  {<<: *d3d, description: "D3D's features at 2B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_2b_1x1}}
d3d_flow_probe_pwc_2c_k400:
  {<<: *d3d, description: "D3D's features at 2C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Conv2d_2c_3x3}}
d3d_flow_probe_pwc_k400:
  {<<: *d3d, description: "D3D's features at 3A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_3a_3x3}}
d3d_flow_probe_pwc_3b_k400:
  {<<: *d3d, description: "D3D's features at 3B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_3b}}
d3d_flow_probe_pwc_3c_k400:
  {<<: *d3d, description: "D3D's features at 3C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_3c}}
d3d_flow_probe_pwc_4a_k400:
  {<<: *d3d, description: "D3D's features at 4A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_4a_3x3}}
d3d_flow_probe_pwc_4b_k400:
  {<<: *d3d, description: "D3D's features at 4B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4b}}
d3d_flow_probe_pwc_4c_k400:
  {<<: *d3d, description: "D3D's features at 4C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4c}}
d3d_flow_probe_pwc_4d_k400:
  {<<: *d3d, description: "D3D's features at 4D, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4d}}
d3d_flow_probe_pwc_4e_k400:
  {<<: *d3d, description: "D3D's features at 4E, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4e}}
d3d_flow_probe_pwc_4f_k400:
  {<<: *d3d, description: "D3D's features at 4F, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_4f}}
d3d_flow_probe_pwc_5a_k400:
  {<<: *d3d, description: "D3D's features at 5A, PWC decoder, frozen", objective: {<<: *frozen, endpoint: MaxPool_5a_2x2}}
d3d_flow_probe_pwc_5b_k400:
  {<<: *d3d, description: "D3D's features at 5B, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_5b}}
d3d_flow_probe_pwc_5c_k400:
  {<<: *d3d, description: "D3D's features at 5C, PWC decoder, frozen", objective: {<<: *frozen, endpoint: Mixed_5c}}

d3d_flow_tuned_pwc_1a_k400:
  {<<: *d3d, description: "D3D's features at 1A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_1a_7x7}}
d3d_flow_tuned_pwc_2a_k400:
  {<<: *d3d, description: "D3D's features at 2A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_2a_3x3}}
d3d_flow_tuned_pwc_2b_k400:
  {<<: *d3d, description: "D3D's features at 2B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_2b_1x1}}
d3d_flow_tuned_pwc_2c_k400:
  {<<: *d3d, description: "D3D's features at 2C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Conv2d_2c_3x3}}
d3d_flow_tuned_pwc_3a_k400:
  {<<: *d3d, description: "D3D's features at 3A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_3a_3x3}}
d3d_flow_tuned_pwc_3b_k400:
  {<<: *d3d, description: "D3D's features at 3B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_3b}}
d3d_flow_tuned_pwc_3c_k400:
  {<<: *d3d, description: "D3D's features at 3C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_3c}}
d3d_flow_tuned_pwc_4a_k400:
  {<<: *d3d, description: "D3D's features at 4A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_4a_3x3}}
d3d_flow_tuned_pwc_4b_k400:
  {<<: *d3d, description: "D3D's features at 4B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4b}}
d3d_flow_tuned_pwc_4c_k400:
  {<<: *d3d, description: "D3D's features at 4C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4c}}
d3d_flow_tuned_pwc_4d_k400:
  {<<: *d3d, description: "D3D's features at 4D, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4d}}
d3d_flow_tuned_pwc_4e_k400:
  {<<: *d3d, description: "D3D's features at 4E, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4e}}
d3d_flow_tuned_pwc_4f_k400:
  {<<: *d3d, description: "D3D's features at 4F, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_4f}}
d3d_flow_tuned_pwc_5a_k400:
  {<<: *d3d, description: "D3D's features at 5A, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: MaxPool_5a_2x2}}
d3d_flow_tuned_pwc_5b_k400:
  {<<: *d3d, description: "D3D's features at 5B, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_5b}}
d3d_flow_tuned_pwc_5c_k400:
  {<<: *d3d, description: "D3D's features at 5C, PWC decoder, fine-tuned", objective: {<<: *tuned, endpoint: Mixed_5c}}
