# A limits file with every released key. The members of console.rs read it, and stay far below it.
- name: stored
  prefix: a/
  each: directory
  max-bytes: 50%
  max-keys: 1000
- name: rates
  each: user
  reads-per-second: 100000
  writes-per-second: 100000
  read-bytes-per-second: 512Mi
  write-bytes-per-second: 512Mi
  max-watches: 1000
  mode: warn
- name: blocked
  user: nobody
  address: 192.0.2.0/24
  block: true
