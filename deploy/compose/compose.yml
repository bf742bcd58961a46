# A cluster of three members on this machine: docker compose up
#
#   etcdctl --endpoints localhost:2379,localhost:22379,localhost:32379 endpoint health
#
# Only this machine reaches the cluster, and nothing checks who a client is.

name: quorate

x-member: &member
  image: quorate:0.7.0
  # No image is published under this name. Remove the next line if you name a registry of yours.
  pull_policy: never
  entrypoint: [quorate]
  restart: on-failure
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 10s
    start_period: 60s

x-cluster: &cluster
  ETCD_DATA_DIR: /data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: member-1=http://member-1:2380,member-2=http://member-2:2380,member-3=http://member-3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: quorate-compose

services:
  member-1:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member-1
      ETCD_ADVERTISE_CLIENT_URLS: http://member-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member-1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["member-1:/data"]

  member-2:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member-2
      ETCD_ADVERTISE_CLIENT_URLS: http://member-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member-2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["member-2:/data"]

  member-3:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member-3
      ETCD_ADVERTISE_CLIENT_URLS: http://member-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member-3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["member-3:/data"]

volumes:
  member-1:
  member-2:
  member-3:
