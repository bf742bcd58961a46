{{- with .Values.limits }}
# Not part of the pod template: the members read the file again when it changes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorate.fullname" $ }}-limits
  labels: {{- include "quorate.labels" $ | nindent 4 }}
data:
  limits.yml: {{ ternary . (toYaml .) (kindIs "string" .) | toJson }}
{{- end }}
