# yaml-language-server: $schema=../schemas/experiments.json
# The weights that this experiment produces ship with the package as pipeline_lib/models/motion_encoder.safetensors.
motion_encoder_dead_leaves:
  description: An encoder of frame pairs learns the histograms of DIS flow, without labels
  stage: pretrain
  dataset: dead_leaves
  frame_format: short96_best
  motion: dis_compressed
  model: {name: motion_encoder}
  recipe: motion_encoder
  objective: {name: flow_histograms}
  protocols: []
