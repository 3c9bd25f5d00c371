# yaml-language-server: $schema=../schemas/config.json
protocols:
  ten_clips: {num_clips: 10, num_crops: 1}
  # Figure 5b of R(2+1)D evaluates one network with an increasing number of clips per video. Tables 4 to 6 use 100 clips.
  one_clip: {num_clips: 1, num_crops: 1}
  five_clips: {num_clips: 5, num_crops: 1}
  twelve_clips: {num_clips: 12, num_crops: 1}
  twenty_clips: {num_clips: 20, num_crops: 1}
  fifty_clips: {num_clips: 50, num_crops: 1}
  hundred_clips: {num_clips: 100, num_crops: 1}
  # R(2+1)D, Table 3: trained on 8 frames, evaluated on 32.
  ten_clips_32f: {num_clips: 10, num_crops: 1, num_frames: 32}
  # S3D-G, D3D: one forward pass over all frames of the video.
  all_frames: {num_clips: all_frames, num_crops: 1}
  # The same in limited memory: a video of more than 300 frames takes several consecutive passes.
  whole_video: {num_clips: all_frames, max_clip_frames: 300}
  # S3D-G (section 3.3) pads each video to 250 frames for Mini-Kinetics, and to 64 for Something-Something. The paper
  # does not say how, so we loop the video. The alternatives are `pad_mode: clamp` (repeat the last frame) and `pad`
  # (zeros). The reversed protocols test the arrow of time (S3D-G, Table 1).
  all_frames_250: {num_clips: all_frames, min_frames: 250}
  all_frames_250_reversed: {num_clips: all_frames, min_frames: 250, reverse: true}
  all_frames_64: {num_clips: all_frames, min_frames: 64, max_frames: 64}
  all_frames_64_reversed: {num_clips: all_frames, min_frames: 64, max_frames: 64, reverse: true}
  # The test labels of Something-Something are not public, so this protocol only writes predictions (S3D-G, Table 3).
  all_frames_64_unlabeled: {num_clips: all_frames, min_frames: 64, max_frames: 64, subset: unlabeled, export: something}
  # PySlowFast, MoDist: 10 clips × 3 crops of 256.
  thirty_views: {num_clips: 10, num_crops: 3, crop: 256}
  # PySlowFast's Something-Something v2 (configs/SSv2/SLOWFAST_16x8_R50.yaml, TEST): one view, one center crop of 256.
  one_view_256: {num_clips: 1, num_crops: 1, crop: 256}
  # For networks that were trained on 128 × 128 crops.
  thirty_views_128: {num_clips: 10, num_crops: 3, crop: 128}
  twelve_views: {num_clips: 4, num_crops: 3}
  two_clips: {num_clips: 2, num_crops: 1}
  # Action detection on all keyframes, using either the annotated boxes or the network's own proposals.
  keyframes: {num_clips: all_frames}
  # The boxes of a person detector (docs/detection.md).
  person_boxes: {num_clips: all_frames, proposals: persons, min_score: 0.8}
  # AVA is evaluated on the 60 of its 80 actions that are in the label map of the 2018 challenge. There are protocols
  # for the official evaluator and for PySlowFast's evaluator, which SlowFast and MoDist use.
  ava_boxes: &ava_boxes
    num_clips: all_frames
    proposals: ava_validation
    min_score: 0.8
    evaluator: ava
    eval_classes: [
      "bend/bow (at the waist)", "crouch/kneel", "dance", "fall down", "get up", "jump/leap", "lie/sleep",
      "martial art", "run/jog", "sit", "stand", "swim", "walk", "answer phone", "carry/hold (an object)",
      "climb (e.g., a mountain)", "close (e.g., a door, a box)", "cut", "dress/put on clothing", "drink",
      "drive (e.g., a car, a truck)", "eat", "enter", "hit (an object)", "lift/pick up", "listen (e.g., to music)",
      "open (e.g., a window, a car door)", "play musical instrument", "point to (an object)", "pull (an object)",
      "push (an object)", "put down", "read", "ride (e.g., a bike, a car, a horse)", "sail boat", "shoot", "smoke",
      "take a photo", "text on/look at a cellphone", "throw", "touch (an object)", "turn (e.g., a screwdriver)",
      "watch (e.g., TV)", "work on a computer", "write", "fight/hit (a person)",
      "give/serve (an object) to (a person)", "grab (a person)", "hand clap", "hand shake", "hand wave",
      "hug (a person)", "kiss (a person)", "lift (a person)", "listen to (a person)", "push (another person)",
      "sing to (e.g., self, a person, a group)", "take (an object) from (a person)",
      "talk to (e.g., self, a person, a group)", "watch (a person)"
    ]
  # For networks that propose their own boxes.
  ava_own_boxes:
    <<: *ava_boxes
    proposals: null
    min_score: 0.0
  ava_boxes_slowfast:
    <<: *ava_boxes
    min_score: 0.9   # DETECTION_SCORE_THRESH of PySlowFast's Slow network, whose schedule MoDist follows
    evaluator: pyslowfast
