# Limits for a cluster that several teams share: quorate --limits-file shared-configuration.yml
# Try them first: quorate ctl limit list --file shared-configuration.yml
#
# Only a compaction frees history, so give the members --auto-compaction-retention, such as 1h.

# Each team has a directory such as /config/billing/.
- name: teams
  prefix: /config/
  each: directory
  max-bytes: 64Mi
  max-keys: 50000
  max-history-bytes: 20%

# A registration that never expires, or one for each request, fills only its own service.
# A program that creates 10,000 directories here keeps others from creating any.
- name: services
  prefix: /services/
  each: directory
  max-keys: 10000
  max-history-bytes: 20%

# A program that overwrites its keys in a loop fills the store with old revisions. These two rules
# bound the history of all other directories, such as /locks/ and locks/.
- name: history
  prefix: /
  each: directory
  max-history-bytes: 20%
- name: history-without-slash
  prefix: ""
  each: directory
  max-history-bytes: 20%

# Rates and watches are counted on each member. Without users and client certificates, all clients
# are one user: write `each: address` then.
- name: clients
  each: user
  writes-per-second: 200
  write-bytes-per-second: 4Mi
  reads-per-second: 5000
  read-bytes-per-second: 50Mi
  max-watches: 10000

# This one only counts, and shows which machines are the busiest.
- name: machines
  each: address
  reads-per-second: 1000
  mode: warn
