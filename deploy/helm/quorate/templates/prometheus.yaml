{{- if .Values.metrics.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.fullname" . }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- with .Values.metrics.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.metrics.podMonitor.interval }}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "quorate.fullname" . }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- with .Values.metrics.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- $installed := "file:///usr/share/doc/quorate/docs/operations/alerts.md" }}
{{- $runbook := .Values.metrics.prometheusRule.runbookUrl | default $installed }}
{{- $rules := .Files.Get "files/quorate.rules.yml" | replace $installed $runbook | fromYaml }}
{{- if not $rules.groups }}
{{- fail "files/quorate.rules.yml is missing or has no alerts: take a complete copy of the chart" }}
{{- end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
