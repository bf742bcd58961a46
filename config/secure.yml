# A member of a cluster of three machines, with mTLS everywhere. Clients and members present certificates
# signed by the cluster's CAs.
#
#   etcdctl --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert user.crt --key user.key put k v
#
# The certificate of a member names its address (10.0.0.1). It has to be valid for servers and for clients,
# because the member also dials other members. docs/operations/certificates.md explains its renewal.

name: m1
data-dir: /var/lib/quorate

listen-peer-urls: https://10.0.0.1:2380
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380
initial-cluster-token: secure-cluster

listen-client-urls: https://10.0.0.1:2379
advertise-client-urls: https://10.0.0.1:2379

client-transport-security:
  cert-file: /etc/quorate/member.crt
  key-file: /etc/quorate/member.key
  trusted-ca-file: /etc/quorate/ca.crt
  # The common name of a certificate is the name of a user, once authentication is enabled.
  client-cert-auth: true

peer-transport-security:
  cert-file: /etc/quorate/member.crt
  key-file: /etc/quorate/member.key
  trusted-ca-file: /etc/quorate/peer-ca.crt
  client-cert-auth: true
  # Other certificates of this CA are not accepted.
  allowed-cn: [member]
