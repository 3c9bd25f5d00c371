# yaml-language-server: $schema=../schemas/config.json
motions:
  # OpenCV's DualTVL1 defaults, clipped to ±20 px: what I3D, S3D-G and D3D feed their temporal streams.
  tvl1: {method: tvl1, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # R(2+1)D's temporal stream.
  farneback: {method: farneback, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # For two-phase distillation on frame pairs, as in `demo` and `claim_jhmdb`.
  dis_pairs: {method: dis, frame_offset: 2, subtract_median: true, compress: 0.05, bound: 16.0}
  # The motion encoder's target. Its gradients count, so JPEG must not add noise.
  dis_compressed: {method: dis, subtract_median: true, compress: 0.05, bound: 16.0, jpeg_quality: 100}
  # For videos of 64 px that move little. A bound of 8 px keeps 8 bits precise; a fifth of the work has the same error
  # against the synthetic videos' true flow.
  tvl1_small:
    method: tvl1
    frame_offset: 1
    bound: 8.0
    jpeg_quality: 95
    parameters: {num_scales: 4, num_warps: 3, iterations: 20}
  # MoDist's motion: Sobel edges of RAFT's flow to five frames back, clamped to 10; and what it compares them with. Only its
  # pre-training reads them.
  flow_edges:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: raft}
    training_videos_only: true
  raft_back5: {method: raft, frame_offset: -5, bound: 60.0, jpeg_quality: 95, training_videos_only: true}
  frame_difference: {method: frame_difference, frame_offset: -1, bound: 255.0, jpeg_quality: 95, training_videos_only: true}
  # The same edges from TV-L1, which needs no weights, for videos of 64 px (demo_modist): a third of the work of its defaults, and
  # as near to the edges of the true flow.
  flow_edges_small:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: tvl1, source_parameters: {num_warps: 3, iterations: 20}}
