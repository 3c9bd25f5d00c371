# yaml-language-server: $schema=../schemas/config.json
datasets:
  # The dataset of `demo`. The background color gives away the class in training, but not in validation.
  shapes:
    format: synthetic
    synthetic: {family: motions, num_train: 200, num_validation: 120, num_frames: 12, short_side: 48, misleading_fraction: 1.0, seed: 1}
    horizontal_flip: forbidden
    probe: headers
    num_shards: 2
  # These classes differ only in their motion. Flipping a clip horizontally changes its class.
  synthetic:
    format: synthetic
    synthetic: {family: directions, num_train: 480, num_validation: 160, num_frames: 16, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # Longer videos (40 frames) for self-supervised pretraining. Two 15-frame clips from the same video have little in
  # common except for the object's motion.
  synthetic_long:
    format: synthetic
    synthetic: {family: motions, num_train: 480, num_validation: 160, num_frames: 40, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # A transfer task with different classes and textures. It plays the role that UCF101 has in the papers.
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

  # For action detection. Each video has two or three objects, and each object has its own motion and bounding box.
  synthetic_boxes:
    format: synthetic
    synthetic: {family: motions, num_objects: 3, num_train: 240, num_validation: 60, num_frames: 24, short_side: 96, seed: 3}
    horizontal_flip: forbidden
    num_shards: 2

  # The paths of the standard datasets are set in config.yaml. Unless you set `num_shards`, the number of jobs depends
  # on the number of listed videos.
  kinetics400:
    format: kinetics
    # For published datasets, the manifest reads only the headers. The frames stage decodes every video anyway, and
    # rejects any that turn out to be corrupt. `probe: decode` finds those videos earlier, but adds 42% to the
    # processing time.
    probe: headers
    max_failed_fraction: 0.1
  # The following subsets reuse the annotations, videos, frames and flow of Kinetics-400. Set `own_shards: true` to
  # extract frames and flow for a subset only.
  # MoDist's ablations use 60,000 of the training videos.
  kinetics400_mini:
    subset_of: kinetics400
    filter: {total: {train: 60000}}
  # Only the validation set, for evaluating pretrained models.
  kinetics400_validation:
    subset_of: kinetics400
    own_shards: true
    filter: {total: {train: 0}}
  kinetics600:
    format: kinetics
    probe: headers
    max_failed_fraction: 0.1
  kinetics600_validation:
    subset_of: kinetics600
    own_shards: true
    filter: {total: {train: 0}}
  # D3D was trained and evaluated on the Kinetics-400 videos that were available in October 2018 (section 5.1). The list
  # is at jonathancstroud.com/d3d (footnote 1), and docs/manifests.md shows how to configure it.
  kinetics400_october2018:
    subset_of: kinetics400
    filter: {ids: kinetics400_october2018.txt}
  # Mini-Kinetics (S3D-G, section 3.1) has the 200 largest classes of Kinetics-400, with 400 training and 25 validation
  # videos sampled from each. To use the authors' own sample, set filter.ids (docs/manifests.md).
  mini_kinetics200:
    subset_of: kinetics400
    filter: {largest_classes: 200, per_class: {train: 400, validation: 25}}
  something_v1:
    format: something_v1
    probe: headers
    horizontal_flip: by_label
    # These are the ten action groups of Goyal et al. 2017, as named in S3D-G (section 4.5, footnote 6). Neither the
    # paper nor the dataset lists their members, so we assign each class by the verb that its name starts with.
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

  # These datasets are for action detection (docs/detection.md). The papers evaluate on AVA v2.1, which has 299 movies.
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

  # Real clips of ten finger gestures, used in docs/results.md. The list groups the clips by the person who appears to
  # have recorded them, so that nobody is in two folds.
  egogestar:
    format: table
    annotations: {all: workflow/lists/egogestar.csv}
    horizontal_flip: forbidden
    num_splits: 4
    num_shards: 2
