# yaml-language-server: $schema=../schemas/config.json
# Where a detector looks for actions, if not in the annotated boxes; a protocol names one of them.
proposals:
  persons: {source: torchvision}          # Faster R-CNN, trained on COCO
  jittered: {source: jittered, shift: 0.1}
