name: m1
data-dir: /var/lib/quorate
listen-peer-urls: https://10.0.0.1:2380
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380
initial-cluster-token: secure-cluster
listen-client-urls: https://10.0.0.1:2379,http://127.0.0.1:2379
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /etc/quorate/member.crt
  key-file: /etc/quorate/member.key
  trusted-ca-file: /etc/quorate/ca.crt
  client-cert-auth: true
peer-transport-security:
  cert-file: /etc/quorate/member.crt
  key-file: /etc/quorate/member.key
  trusted-ca-file: /etc/quorate/peer-ca.crt
  client-cert-auth: true
  allowed-cn: [member]
