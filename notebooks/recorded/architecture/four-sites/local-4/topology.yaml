clusters:
- name: local-1
  processes: 1
  address: localhost
- name: local-2
  processes: 1
  address: localhost
- name: local-3
  processes: 1
  address: localhost
- name: local-4
  processes: 1
  address: localhost
links:
- between:
  - local-1
  - local-2
  bandwidth: 20 Gbit/s
  one_way: 50 us
- between:
  - local-1
  - local-3
  bandwidth: 20 Gbit/s
  one_way: 50 us
- between:
  - local-1
  - local-4
  bandwidth: 20 Gbit/s
  one_way: 50 us
- between:
  - local-2
  - local-3
  bandwidth: 20 Gbit/s
  one_way: 50 us
- between:
  - local-2
  - local-4
  bandwidth: 20 Gbit/s
  one_way: 50 us
- between:
  - local-3
  - local-4
  bandwidth: 20 Gbit/s
  one_way: 50 us
