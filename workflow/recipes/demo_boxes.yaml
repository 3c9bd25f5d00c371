# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for the synthetic set on two CPU cores; the shape is D3D's (SGD, momentum 0.9, rate divided by 10)."
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
# The loss is also averaged over the eight classes, so the gradients are eight times smaller than in the other demos.
schedule: {name: step, lr: 0.2, milestones: [320], gamma: 0.1}
steps: 400
global_batch_size: 12
batch_norm_momentum: 0.1
precise_bn_batches: 20
sampling: {num_frames: 8, pad_mode: clamp, crop: 84, short_side: [96, 96]}
save_every: 100
