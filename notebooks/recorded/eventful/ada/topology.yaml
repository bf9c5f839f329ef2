clusters:
- name: ada
  processes: 1
  address: localhost
- name: bob
  processes: 1
  address: localhost
- name: cyd
  processes: 1
  address: localhost
links:
- between:
  - ada
  - bob
  bandwidth: 1 Gbit/s
  one_way: 10 ms
- between:
  - ada
  - cyd
  bandwidth: 1 Gbit/s
  one_way: 10 ms
- between:
  - bob
  - cyd
  bandwidth: 1 Gbit/s
  one_way: 10 ms
