# yaml-language-server: $schema=../schemas/recipe.json
# A pretrained model, unchanged. Its experiment sets the publisher's clip sampling.
source: "Nothing is trained."
optimizer: {name: sgd}
schedule: {name: cosine, lr: 1.0}
steps: 0
global_batch_size: 1
sampling: {num_frames: 16}
