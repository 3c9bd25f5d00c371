# yaml-language-server: $schema=../schemas/tables.json
# Quo Vadis, Action Recognition? A New Model and the Kinetics Dataset. João Carreira, Andrew Zisserman. CVPR 2017
# (arXiv:1705.07750). The results are those of the released checkpoints, from README.md of google-deepmind/kinetics-i3d.

i3d_release:
  paper: I3D
  number: released checkpoints
  description: DeepMind's I3D on Kinetics-400
  columns:
    top1: {label: Top-1}
    top5: {label: Top-5, metric: video_top5}
  rows:
    - label: "RGB-I3D, Kinetics"
      reported: {top1: 68.4, top5: 88.0}
      experiment: i3d_scratch_k400
      differs: &test_set the published result is for the test set
    - label: "RGB-I3D, ImageNet + Kinetics"
      reported: {top1: 71.1, top5: 89.3}
      experiment: i3d_rgb_own_recipe_k400
      differs: *test_set
    - label: "Flow-I3D, ImageNet + Kinetics"
      reported: {top1: 63.4, top5: 84.9}
      experiment: i3d_flow_own_recipe_k400
      differs: *test_set
  compare:
    - [i3d_rgb_own_recipe_k400, i3d_scratch_k400]
