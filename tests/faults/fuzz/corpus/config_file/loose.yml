{"name": m, "listen-client-urls": "http://1.2.3.4:1,unix://a:2", "heartbeat-interval": 1e2, election-timeout: 1000,
"auto-compaction-retention": "1h", client-transport-security: {cert-file: a, Key-File: b}, quorate: {engine: redb}, feature-gates: "LeaseCheckpoint=true"}
