# yaml-language-server: $schema=../schemas/config.json
datasets:
  # The demo: the background's color tells the class in the training videos, and not in the validation videos.
  shapes:
    format: synthetic
    synthetic: {family: motions, num_train: 200, num_validation: 120, num_frames: 12, short_side: 48, misleading_fraction: 1.0, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # Classes that only motion tells apart, made by `generate`. A mirrored clip belongs to another class.
  synthetic:
    format: synthetic
    synthetic: {family: directions, num_train: 480, num_validation: 160, num_frames: 16, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # The same, 40 frames long, for pre-training without labels: two clips of 15 frames from the same video share how the
  # object moves, and little else.
  synthetic_long:
    format: synthetic
    synthetic: {family: motions, num_train: 480, num_validation: 160, num_frames: 40, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # Other classes and textures: the demo fine-tunes on it, as the papers do on UCF101.
  synthetic_transfer:
    format: synthetic
    synthetic: {family: trajectories, num_train: 60, num_validation: 40, num_frames: 16, short_side: 64, seed: 2}
    horizontal_flip: forbidden
    num_shards: 2

  # Random motion, on which the motion encoder is trained.
  dead_leaves:
    format: synthetic
    synthetic: {family: dead_leaves, num_train: 500, num_validation: 2, num_frames: 16, short_side: 96, seed: 1}
    horizontal_flip: allowed
    probe: headers
    num_shards: 2

  # Videos with two or three objects, each with a motion and a box of its own: for action detection.
  synthetic_boxes:
    format: synthetic
    synthetic: {family: motions, num_objects: 3, num_train: 240, num_validation: 60, num_frames: 24, short_side: 96, seed: 3}
    horizontal_flip: forbidden
    num_shards: 2

  # Standard datasets, whose paths are in config.yaml.
  # Without `num_shards` the number of jobs follows the number of listed videos.
  kinetics400:
    format: kinetics
    # The frames stage decodes every video anyway, and damage that only decoding finds is rejected and counted there. With
    # `decode` the manifest knows it beforehand, for 42 % more work on the videos. All published datasets have this.
    probe: headers
    max_failed_fraction: 0.1
  # Parts of Kinetics-400. They take its lists, its videos, and the frames and motion that are extracted from the whole;
  # `own_shards: true` extracts those of the part alone.
  # MoDist's ablations: 60,000 of the training videos.
  kinetics400_mini:
    subset_of: kinetics400
    filter: {total: {train: 60000}}
  # The validation list alone, to evaluate networks that others have trained.
  kinetics400_validation:
    subset_of: kinetics400
    own_shards: true
    filter: {total: {train: 0}}
  kinetics600:
    format: kinetics
    probe: headers
    max_failed_fraction: 0.1
  # The videos of Kinetics-400 that were available in October 2018, on which D3D's authors trained and evaluated (section
  # 5.1). Their list is at jonathancstroud.com/d3d (footnote 1); docs/manifests.md says how to give it.
  kinetics400_october2018:
    subset_of: kinetics400
    filter: {ids: kinetics400_october2018.txt}
  # S3D-G's reduced set (section 3.1): the 200 classes with most training videos of Kinetics-400's lists, of each 400
  # training and 25 validation videos, drawn at random. With the authors' own draw: filter.ids (docs/manifests.md).
  mini_kinetics200:
    subset_of: kinetics400
    filter: {largest_classes: 200, per_class: {train: 400, validation: 25}}
  something_v1:
    format: something_v1
    probe: headers
    horizontal_flip: by_label
    # The ten action groups of Goyal et al. 2017, as S3D-G names them (section 4.5, footnote 6). Neither S3D-G nor the data
    # set's files say which classes they hold; here a class belongs to the group whose verb its name begins with.
    class_groups: &action_groups
      Dropping: [Dropping *]
      From right to left: [Moving * from right to left, Pulling * from right to left, Pushing * from right to left]
      From left to right: [Moving * from left to right, Pulling * from left to right, Pushing * from left to right]
      Picking: [Picking *]
      Putting: [Putting *]
      Poking: [Poking *]
      Tearing: [Tearing *]
      Pouring: [Pouring *]
      Holding: [Holding *]
      Showing: [Showing *]
    num_shards: 128
  sports1m:
    format: sports1m
    probe: headers   # decoding 100,000 hours of video once more would cost as much as extracting their frames
    max_failed_fraction: 0.1
    num_shards: 1024
  ucf101:
    format: ucf101
    probe: headers
    num_splits: 3
  hmdb51:
    format: hmdb51
    probe: headers
    num_splits: 3

  something_v2:
    format: something_v2
    probe: headers
    horizontal_flip: by_label
    class_groups: *action_groups

  # For action detection (docs/detection.md). The papers evaluate on AVA v2.1; a job is a part of the 299 movies.
  ava:
    format: ava
    probe: headers
    num_shards: 64
  jhmdb:
    format: jhmdb
    probe: headers
    num_splits: 3
  ucf101_24:
    format: ucf101_24
    probe: headers

  # Real clips on which docs/results.md tests the papers' claim: ten gestures that a finger draws. The list says who recorded
  # which, as far as one sees it; a recorder is never in two folds.
  egogestar:
    format: table
    annotations: {all: workflow/lists/egogestar.csv}
    horizontal_flip: forbidden
    num_splits: 4
    num_shards: 2
