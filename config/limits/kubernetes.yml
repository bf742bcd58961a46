# Limits for the store of a Kubernetes cluster: quorate --limits-file kubernetes.yml
# Try them first: quorate ctl limit list --file kubernetes.yml
#
# All of Kubernetes is one client, so these rules go by prefix. They have no rates, because a call
# that waits here holds a place in the API server. Use API Priority and Fairness for rates.

# No resource, and no API group of custom resources, takes more than a quarter of the store.
# A controller that updates objects in a loop takes another quarter, and then waits until the
# API server has compacted that history, for up to ten minutes.
- name: resources
  prefix: /registry/
  each: directory
  max-bytes: 25%
  max-history-bytes: 25%

# The longest prefix decides. Pods are the bulk of a large cluster.
- name: pods
  prefix: /registry/pods/
  max-bytes: 50%
  max-history-bytes: 40%

# Events can be lost without harm, and come in floods.
- name: events
  prefix: /registry/events/
  max-bytes: 10%
  max-history-bytes: 10%

# All keys outside /registry/. If your API server has another --etcd-prefix, write that above.
- name: others
  prefix: ""
  max-history-bytes: 25%
