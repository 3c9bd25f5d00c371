# yaml-language-server: $schema=../schemas/tables.json
# S3D-G: Rethinking Spatiotemporal Feature Learning: Speed-Accuracy Trade-offs in Video Classification. Saining Xie,
# Chen Sun, Jonathan Huang, Zhuowen Tu, Kevin Murphy. ECCV 2018 (arXiv:1712.04851). Figures 1, 2, 3 and 6 are diagrams
# of data and networks, without results.

s3dg_table1:
  paper: S3D-G
  number: Table 1
  description: "The arrow of time, networks trained on forward clips and evaluated on forward and on reversed ones"
  columns:
    kinetics_forward: {label: "Kinetics-Full, normal"}
    kinetics_reversed: {label: "Kinetics-Full, reversed", protocol: all_frames_250_reversed}
    something_forward: {label: "Something-something, normal"}
    something_reversed: {label: "Something-something, reversed", protocol: all_frames_64_reversed}
  rows:
    - label: I3D
      reported: {kinetics_forward: 71.1, kinetics_reversed: 71.1, something_forward: 45.8, something_reversed: 15.2}
      experiment: i3d_rgb_k400
      experiments: {something_forward: i3d_something, something_reversed: i3d_something}
    - label: I2D
      reported: {kinetics_forward: 67.0, kinetics_reversed: 67.2, something_forward: 34.4, something_reversed: 35.2}
      experiment: i2d_k400
      experiments: {something_forward: i2d_something, something_reversed: i2d_something}
  compare:
    - [i3d_rgb_k400, i2d_k400]
    - [i3d_something, i2d_something]
  notes:
    - >-
      Section 3.3 evaluates on 250 frames for Mini-Kinetics-200 and on 64 for Something-Something. It gives no number
      for full Kinetics, where we use 250.
    - &constant_lr
      On Something-Something, we keep the learning rate at 0.1 for all 10,000 steps. Section 3.2 mentions a decay only
      for Mini-Kinetics-200. If the authors decayed it here too, our accuracy is probably lower than theirs.

s3dg_table2:
  paper: S3D-G
  number: Table 2
  description: Separable convolutions and gating on Kinetics-400
  columns:
    top1: {label: Top-1 (%)}
    top5: {label: Top-5 (%), metric: video_top5}
    parameters: {label: Params (M), metric: parameters_m}
    flops: {label: FLOPS (G), metric: gmacs}
  rows:
    - {label: I3D, reported: {top1: 71.1, top5: 89.3, parameters: 12.06, flops: 107.89}, experiment: i3d_rgb_k400}
    - {label: S3D, reported: {top1: 72.2, top5: 90.6, parameters: 8.77, flops: 66.38}, experiment: s3d_k400}
    - {label: S3D-G, reported: {top1: 74.7, top5: 93.4, parameters: 11.56, flops: 71.38}, experiment: s3dg_k400}
  compare:
    - [s3d_k400, i3d_rgb_k400]
    - [s3dg_k400, s3d_k400]
  notes:
    - >-
      S3D has temporal convolutions in all four branches of a block (footnote 5), and S3D-G adds a gate with a bias
      after each of these convolutions (section 4.6). We found no interpretation of the text that exactly matches the
      published parameter counts and MACs.

s3dg_table3:
  paper: S3D-G
  number: Table 3
  description: Separable convolutions and gating on Something-something (version 1)
  columns:
    val_top1: {label: Val Top-1 (%)}
    val_top5: {label: Val Top-5 (%), metric: video_top5}
    test_top1: {label: Test Top-1 (%), metric: test_top1}
  rows:
    - {label: "Pre-3D CNN + Avg, VGG-16", reported: {test_top1: 11.5}, quoted: Goyal et al. 2017}
    - label: "Multi-scale TRN, Inception"
      reported: {val_top1: 34.4, val_top5: 63.2, test_top1: 33.6}
      quoted: TRN (Zhou et al. 2017)
    - label: "I2D, Inception"
      reported: {val_top1: 34.4, val_top5: 69.0}
      experiments: {val_top1: i2d_something, val_top5: i2d_something}
    - label: "I3D, Inception"
      reported: {val_top1: 45.8, val_top5: 76.5}
      experiments: {val_top1: i3d_something, val_top5: i3d_something}
    - label: "S3D, Inception"
      reported: {val_top1: 47.3, val_top5: 78.1}
      experiments: {val_top1: s3d_something, val_top5: s3d_something}
    - label: "S3D-G, Inception"
      reported: {val_top1: 48.2, val_top5: 78.7, test_top1: 42.0}
      experiment: s3dg_something
  compare:
    - [i3d_something, i2d_something]
    - [s3d_something, i3d_something]
    - [s3dg_something, s3d_something]
  notes:
    - >-
      The test labels are not public. To get the test accuracy, submit
      evaluations/s3dg_something/1-0/all_frames_64_unlabeled/predictions.csv to the dataset's evaluation server.
    - *constant_lr

s3dg_table4:
  paper: S3D-G
  number: Table 4
  description: "Optical flow, and both streams, on Kinetics-400"
  columns:
    top1: {label: Top-1 (%)}
    top5: {label: Top-5 (%), metric: video_top5}
  rows:
    - label: "NL I3D, RGB, ResNet-101"
      reported: {top1: 77.7, top5: 93.3}
      quoted: Non-local networks (Wang et al. 2018)
    - label: "SAN, RGB+Flow+Audio, Inception-ResNet-v2"
      reported: {top1: 77.7, top5: 93.2}
      quoted: SAN (Bian et al. 2017)
    - {label: "TSN, RGB+Flow, Inception", reported: {top1: 73.9, top5: 91.1}, quoted: TSN (Wang et al. 2016)}
    - {label: "ARTNet, RGB+Flow, ResNet-18", reported: {top1: 72.4, top5: 90.4}, quoted: ARTNet (Wang et al. 2018)}
    - label: "R(2+1)D, RGB+Flow, ResNet-34, Sports-1M"
      reported: {top1: 75.4, top5: 91.9}
      quoted: R(2+1)D (Tran et al. 2018)
    - {label: "I3D, Flow", reported: {top1: 63.9, top5: 85.0}, experiment: i3d_flow_k400}
    - {label: "I3D, RGB", reported: {top1: 71.1, top5: 89.3}, experiment: i3d_rgb_k400}
    - {label: "I3D, RGB+Flow", reported: {top1: 74.1, top5: 91.6}, experiment: i3d_two_stream_k400}
    - {label: "S3D-G, Flow", reported: {top1: 68.0, top5: 87.6}, experiment: s3dg_flow_k400}
    - {label: "S3D-G, RGB", reported: {top1: 74.7, top5: 93.4}, experiment: s3dg_k400}
    - {label: "S3D-G, RGB+Flow", reported: {top1: 77.2, top5: 93.0}, experiment: s3dg_two_stream_k400}
  compare:
    - [s3dg_flow_k400, i3d_flow_k400]
    - [s3dg_k400, i3d_rgb_k400]
    - [s3dg_two_stream_k400, i3d_two_stream_k400]
    - [s3dg_two_stream_k400, s3dg_k400]
    - [i3d_two_stream_k400, i3d_rgb_k400]
  notes:
    - >-
      The I3D rows are the S3D-G authors' reproduction on the validation set. Carreira and Zisserman report 74.2 for two
      streams on the test set.
    - The paper does report a lower top-5 accuracy for two-stream S3D-G (93.0) than for RGB alone (93.4).

s3dg_table5:
  paper: S3D-G
  number: Table 5
  description: "Fine-tuning on UCF101 and HMDB51, average over three splits"
  columns:
    ucf101: {label: UCF-101}
    hmdb51: {label: HMDB-51}
  rows:
    - {label: "P3D, Sports-1M", reported: {ucf101: 88.6}, quoted: P3D (Qiu et al. 2017)}
    - {label: "C3D, Sports-1M", reported: {ucf101: 82.3, hmdb51: 51.6}, quoted: C3D (Tran et al. 2015)}
    - {label: "Res3D, Sports-1M", reported: {ucf101: 85.8, hmdb51: 54.9}, quoted: Res3D (Tran et al. 2017)}
    - {label: "ARTNet w/ TSN, Kinetics", reported: {ucf101: 94.3, hmdb51: 70.9}, quoted: ARTNet (Wang et al. 2018)}
    - label: "I3D, ImNet+Kinetics"
      reported: {ucf101: 95.6, hmdb51: 74.8}
      experiments: {ucf101: i3d_ucf101, hmdb51: i3d_hmdb51}
      differs: the paper quotes another paper's I3D (Carreira and Zisserman 2017)
    - {label: "R(2+1)D, Kinetics", reported: {ucf101: 96.8, hmdb51: 74.5}, quoted: R(2+1)D (Tran et al. 2018)}
    - label: "S3D-G, ImNet+Kinetics"
      reported: {ucf101: 96.8, hmdb51: 75.9}
      experiments: {ucf101: s3dg_ucf101, hmdb51: s3dg_hmdb51}
  compare:
    - [s3dg_ucf101, i3d_ucf101]
    - [s3dg_hmdb51, i3d_hmdb51]

s3dg_table6:
  paper: S3D-G
  number: Table 6
  description: "Action detection on JHMDB (three splits) and UCF101-24 (split 1), RGB and flow"
  columns:
    jhmdb: {label: JHMDB, metric: frame_map}
    ucf101_24: {label: UCF-101, metric: frame_map}
  rows:
    - {label: Gkioxari and Malik, reported: {jhmdb: 36.2}, quoted: Gkioxari and Malik 2015}
    - {label: Weinzaepfel et al., reported: {jhmdb: 45.8, ucf101_24: 35.8}, quoted: Weinzaepfel et al. 2015}
    - {label: Peng and Schmid, reported: {jhmdb: 58.5, ucf101_24: 65.7}, quoted: Peng and Schmid 2016}
    - {label: Kalogeiton et al., reported: {jhmdb: 65.7, ucf101_24: 69.5}, quoted: Kalogeiton et al. 2017}
    - label: Faster RCNN + I3D
      reported: {jhmdb: 73.2, ucf101_24: 76.3}
      experiments: {jhmdb: i3d_own_boxes_jhmdb, ucf101_24: i3d_own_boxes_ucf101_24}
    - label: Faster RCNN + S3D-G
      reported: {jhmdb: 75.2, ucf101_24: 78.8}
      experiments: {jhmdb: s3dg_own_boxes_jhmdb, ucf101_24: s3dg_own_boxes_ucf101_24}
  compare:
    - [s3dg_own_boxes_jhmdb, i3d_own_boxes_jhmdb]
    - [s3dg_own_boxes_ucf101_24, i3d_own_boxes_ucf101_24]
  notes:
    - >-
      The detector is a Faster R-CNN from TensorFlow's Object Detection API. A ResNet-50 proposes boxes on the keyframe,
      and the features come from Mixed_4e for 20 frames of 320 × 400 pixels (section 5.3). Box regression is
      class-specific, which is the API's default. The paper does not say how the two streams are fused, so we average
      their features.

s3dg_figure4:
  paper: S3D-G
  number: Figure 4
  description: "Which layers need to be 3D: accuracy against MACs"
  columns:
    gmacs: {label: FLOPS (G), metric: gmacs}
    mini: {label: Mini-Kinetics-200}
    something: {label: Something-something}
  rows:
    - label: I3D
      reported: {gmacs: 107.9, mini: 78.4, something: 45.8}
      experiment: i3d_mini
      experiments: {something: i3d_something}
    - {label: I2D, reported: {something: 34.4}, experiments: {gmacs: i2d_mini, mini: i2d_mini, something: i2d_something}}
    - label: S3D
      reported: {gmacs: 66.38, mini: 78.9, something: 47.3}
      experiment: s3d_mini
      experiments: {something: s3d_something}
    - label: "S3D, temporal convolutions in two branches"
      reported: {mini: 78.4}
      experiments: {gmacs: s3d_two_branches_mini, mini: s3d_two_branches_mini}
    - label: "Fast-S3D (top-heavy S3D, K = 9)"
      reported: {gmacs: 43.47, mini: 78.0}
      experiment: fast_s3d_mini
      experiments: {something: fast_s3d_something}
    - {label: "Top-heavy I3D, K = 1", experiment: top_heavy_i3d_k1_mini, experiments: {something: top_heavy_i3d_k1_something}}
    - {label: "Top-heavy I3D, K = 2", experiment: top_heavy_i3d_k2_mini, experiments: {something: top_heavy_i3d_k2_something}}
    - {label: "Top-heavy I3D, K = 3", experiment: top_heavy_i3d_k3_mini, experiments: {something: top_heavy_i3d_k3_something}}
    - {label: "Top-heavy I3D, K = 4", experiment: top_heavy_i3d_k4_mini, experiments: {something: top_heavy_i3d_k4_something}}
    - {label: "Top-heavy I3D, K = 5", experiment: top_heavy_i3d_k5_mini, experiments: {something: top_heavy_i3d_k5_something}}
    - {label: "Top-heavy I3D, K = 6", experiment: top_heavy_i3d_k6_mini, experiments: {something: top_heavy_i3d_k6_something}}
    - {label: "Top-heavy I3D, K = 7", experiment: top_heavy_i3d_k7_mini, experiments: {something: top_heavy_i3d_k7_something}}
    - {label: "Top-heavy I3D, K = 8", experiment: top_heavy_i3d_k8_mini, experiments: {something: top_heavy_i3d_k8_something}}
    - {label: "Top-heavy I3D, K = 9", experiment: top_heavy_i3d_k9_mini, experiments: {something: top_heavy_i3d_k9_something}}
    - {label: "Top-heavy I3D, K = 10", experiment: top_heavy_i3d_k10_mini, experiments: {something: top_heavy_i3d_k10_something}}
    - {label: "Bottom-heavy I3D, K = 0", experiment: bottom_heavy_i3d_k0_mini, experiments: {something: bottom_heavy_i3d_k0_something}}
    - {label: "Bottom-heavy I3D, K = 1", experiment: bottom_heavy_i3d_k1_mini, experiments: {something: bottom_heavy_i3d_k1_something}}
    - {label: "Bottom-heavy I3D, K = 2", experiment: bottom_heavy_i3d_k2_mini, experiments: {something: bottom_heavy_i3d_k2_something}}
    - {label: "Bottom-heavy I3D, K = 3", experiment: bottom_heavy_i3d_k3_mini, experiments: {something: bottom_heavy_i3d_k3_something}}
    - {label: "Bottom-heavy I3D, K = 4", experiment: bottom_heavy_i3d_k4_mini, experiments: {something: bottom_heavy_i3d_k4_something}}
    - {label: "Bottom-heavy I3D, K = 5", experiment: bottom_heavy_i3d_k5_mini, experiments: {something: bottom_heavy_i3d_k5_something}}
    - {label: "Bottom-heavy I3D, K = 6", experiment: bottom_heavy_i3d_k6_mini, experiments: {something: bottom_heavy_i3d_k6_something}}
    - {label: "Bottom-heavy I3D, K = 7", experiment: bottom_heavy_i3d_k7_mini, experiments: {something: bottom_heavy_i3d_k7_something}}
    - {label: "Bottom-heavy I3D, K = 8", experiment: bottom_heavy_i3d_k8_mini, experiments: {something: bottom_heavy_i3d_k8_something}}
    - {label: "Bottom-heavy I3D, K = 9", experiment: bottom_heavy_i3d_k9_mini, experiments: {something: bottom_heavy_i3d_k9_something}}
    - {label: "Top-heavy S3D, K = 1", experiment: top_heavy_s3d_k1_mini, experiments: {something: top_heavy_s3d_k1_something}}
    - {label: "Top-heavy S3D, K = 2", experiment: top_heavy_s3d_k2_mini, experiments: {something: top_heavy_s3d_k2_something}}
    - {label: "Top-heavy S3D, K = 3", experiment: top_heavy_s3d_k3_mini, experiments: {something: top_heavy_s3d_k3_something}}
    - {label: "Top-heavy S3D, K = 4", experiment: top_heavy_s3d_k4_mini, experiments: {something: top_heavy_s3d_k4_something}}
    - {label: "Top-heavy S3D, K = 5", experiment: top_heavy_s3d_k5_mini, experiments: {something: top_heavy_s3d_k5_something}}
    - {label: "Top-heavy S3D, K = 6", experiment: top_heavy_s3d_k6_mini, experiments: {something: top_heavy_s3d_k6_something}}
    - {label: "Top-heavy S3D, K = 7", experiment: top_heavy_s3d_k7_mini, experiments: {something: top_heavy_s3d_k7_something}}
    - {label: "Top-heavy S3D, K = 8", experiment: top_heavy_s3d_k8_mini, experiments: {something: top_heavy_s3d_k8_something}}
    - {label: "Top-heavy S3D, K = 10", experiment: top_heavy_s3d_k10_mini, experiments: {something: top_heavy_s3d_k10_something}}
    - {label: "Bottom-heavy S3D, K = 0", experiment: bottom_heavy_s3d_k0_mini, experiments: {something: bottom_heavy_s3d_k0_something}}
    - {label: "Bottom-heavy S3D, K = 1", experiment: bottom_heavy_s3d_k1_mini, experiments: {something: bottom_heavy_s3d_k1_something}}
    - {label: "Bottom-heavy S3D, K = 2", experiment: bottom_heavy_s3d_k2_mini, experiments: {something: bottom_heavy_s3d_k2_something}}
    - {label: "Bottom-heavy S3D, K = 3", experiment: bottom_heavy_s3d_k3_mini, experiments: {something: bottom_heavy_s3d_k3_something}}
    - {label: "Bottom-heavy S3D, K = 4", experiment: bottom_heavy_s3d_k4_mini, experiments: {something: bottom_heavy_s3d_k4_something}}
    - {label: "Bottom-heavy S3D, K = 5", experiment: bottom_heavy_s3d_k5_mini, experiments: {something: bottom_heavy_s3d_k5_something}}
    - {label: "Bottom-heavy S3D, K = 6", experiment: bottom_heavy_s3d_k6_mini, experiments: {something: bottom_heavy_s3d_k6_something}}
    - {label: "Bottom-heavy S3D, K = 7", experiment: bottom_heavy_s3d_k7_mini, experiments: {something: bottom_heavy_s3d_k7_something}}
    - {label: "Bottom-heavy S3D, K = 8", experiment: bottom_heavy_s3d_k8_mini, experiments: {something: bottom_heavy_s3d_k8_something}}
    - {label: "Bottom-heavy S3D, K = 9", experiment: bottom_heavy_s3d_k9_mini, experiments: {something: bottom_heavy_s3d_k9_something}}
  compare:
    - [i3d_mini, i2d_mini]
    - [s3d_mini, i3d_mini]
    - [s3d_mini, s3d_two_branches_mini]
    - [fast_s3d_mini, i3d_mini]
    - [fast_s3d_something, i3d_something]
  notes:
    - The figure gives no exact values. Those shown here come from section 4.4, footnote 5 and Table 3.
    - >-
      Our plot shows our own count of MACs for one clip of 64 × 224², not the paper's. For S3D as the text
      describes it we count 75.92 G (paper: 66.38), for Fast-S3D 37.51 G (43.47). The variant closest to the paper's count is
      TF-slim's S3D (s3d_slim, a 3 × 7 × 7 stem) with temporal_branches: 4, at 68.18 G.
    - >-
      Top-heavy networks are 3D in layer K and above, and bottom-heavy networks in layer K and below. Top-heavy with K =
      0 and bottom-heavy with K = 10 are identical to I3D or S3D.
    - *constant_lr
    - >-
      According to footnote 5, temporal convolutions in all four branches raise the accuracy from 78.4 to 78.9. We
      assume that 78.4 refers to S3D with two temporal branches, although section 4.4 reports the same value for I3D.
    - >-
      Mini-Kinetics-200 is a random sample of 400 training and 25 validation videos from each of 200 classes (section
      3.1). Unless you use the authors' public lists, your results are measured on different videos.

s3dg_figure5:
  paper: S3D-G
  number: Figure 5
  description: The distribution of I3D's weights at each temporal offset, in four layers
  columns: {}
  rows:
    - {label: I3D, experiment: i3d_rgb_k400, command: visualize weights i3d_rgb_k400}
  notes:
    - The paper does not name the four layers, so we choose four that are evenly spaced in depth.

s3dg_figure7:
  paper: S3D-G
  number: Figure 7
  description: "t-SNE of activations on Something-something, in ten groups of its classes"
  columns: {}
  rows:
    - {label: "S3D, Max3a to Max5c", experiment: s3d_something, command: visualize plot tsne s3dg_figure7}
    - {label: "I2D, Max5a", experiment: i2d_something}
    - {label: "Bottom-Heavy-S3D, Max5a", experiment: bottom_heavy_s3d_k4_something}
    - {label: "Top-Heavy-S3D, Max5a", experiment: top_heavy_s3d_k4_something}
  notes:
    - >-
      The top-heavy and bottom-heavy networks switch between 2D and 3D at Max4b (section 4.5). The paper does not say
      whether that layer itself is 2D or 3D. We make it 3D in both networks.
    - >-
      The plot shows 2,200 validation videos from the ten action groups of Goyal et al. 2017. The paper does not list
      the classes of each group. We assign a class by the verb that its name starts with, or by the direction in its
      name for leftward and rightward motion.
    - The network has no layer called Max5c, so we use its last layer, Mixed_5c.
