# yaml-language-server: $schema=../schemas/config.json
motions:
  # I3D, S3D-G and D3D use OpenCV's DualTVL1 with its default parameters, and clip the flow to ±20 px.
  tvl1: {method: tvl1, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # For teachers without flow weights. `tvl1` rounds motion below 0.08 px to zero, and this only below 0.004 px.
  tvl1_compressed: {method: tvl1, compress: 0.05, bound: 20.0}
  # RAFT in place of TV-L1, between the same frames and with the same bound.
  raft: {method: raft, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # R(2+1)D's temporal stream.
  farneback: {method: farneback, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # For two-phase distillation on frame pairs, as in `demo`.
  dis_pairs: {method: dis, frame_offset: 2, subtract_median: true, compress: 0.05, bound: 16.0}
  # For the motion encoder, which learns from gradients that are sensitive to JPEG artifacts.
  dis_compressed: {method: dis, subtract_median: true, compress: 0.05, bound: 16.0, jpeg_quality: 100}
  # For 64 px videos with small motions. A bound of 8 px reduces the quantization error. These parameters take a fifth
  # of the time of the defaults, and are equally accurate on the synthetic videos.
  tvl1_small:
    method: tvl1
    frame_offset: 1
    bound: 8.0
    jpeg_quality: 95
    parameters: {num_scales: 4, num_warps: 3, iterations: 20}
  # MoDist uses the Sobel edges of RAFT's flow from frame t to t - 5, clamped to 10. The other entries are for its
  # ablations. All of them are needed only for pretraining.
  flow_edges:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: raft}
    training_videos_only: true
  raft_back5: {method: raft, frame_offset: -5, bound: 60.0, jpeg_quality: 95, training_videos_only: true}
  frame_difference: {method: frame_difference, frame_offset: -1, bound: 255.0, jpeg_quality: 95, training_videos_only: true}
  # demo_modist computes flow edges with TV-L1, which needs no download. On 64 px videos, these parameters take a third
  # of the time of the defaults and are equally accurate.
  flow_edges_small:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: tvl1, source_parameters: {num_warps: 3, iterations: 20}}
