clusters:
- name: alpha
  processes: 1
  address: localhost
- name: beta
  processes: 1
  address: localhost
links:
- between:
  - alpha
  - beta
  bandwidth: 500 Mbit/s
  one_way: 10 ms
