network:
  channels: [8, 16, 32]
  strides: [2, 2]
  num_res_units: 1
data:
  window_hu: [-100, 300]
  patch_size: [16, 16, 16]
  batch_size: 2
  num_workers: 2
inference:
  overlap: 0.25
  sw_batch_size: 4
