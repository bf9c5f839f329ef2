clusters:
- name: alpha
  processes: 1
  address: localhost
- name: beta
  processes: 1
  address: localhost
- name: gamma
  processes: 1
  address: localhost
- name: delta
  processes: 1
  address: localhost
links:
- between:
  - alpha
  - beta
  bandwidth: 500 Mbit/s
  one_way: 10 ms
- between:
  - alpha
  - gamma
  bandwidth: 500 Mbit/s
  one_way: 10 ms
- between:
  - alpha
  - delta
  bandwidth: 500 Mbit/s
  one_way: 10 ms
- between:
  - beta
  - gamma
  bandwidth: 500 Mbit/s
  one_way: 10 ms
- between:
  - beta
  - delta
  bandwidth: 500 Mbit/s
  one_way: 10 ms
- between:
  - gamma
  - delta
  bandwidth: 500 Mbit/s
  one_way: 10 ms
