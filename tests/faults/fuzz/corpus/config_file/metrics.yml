name: m1
data-dir: /var/lib/quorate
listen-metrics-urls: http://127.0.0.1:2381
metrics: extensive
warning-unary-request-duration: 100000000
log-outputs: [/var/log/quorate/quorate.log]
enable-log-rotation: true
log-rotation-config-json: '{"maxsize": 50, "maxage": 14, "compress": true}'
