# A member whose metrics and health are served on a port of their own, so that Prometheus needs no
# access to the keys.
#
#   curl http://127.0.0.1:2381/metrics
#   curl http://127.0.0.1:2381/health

name: m1
data-dir: /var/lib/quorate

listen-metrics-urls: http://127.0.0.1:2381

# Adds a latency histogram for each gRPC method: some hundred more series.
metrics: extensive

# Requests that take longer are logged.
warning-unary-request-duration: 100ms

# At 50 MB, a new file begins. Old files are compressed, and deleted after two weeks.
log-outputs: [/var/log/quorate/quorate.log]
enable-log-rotation: true
log-rotation-config-json: '{"maxsize": 50, "maxage": 14, "compress": true}'
