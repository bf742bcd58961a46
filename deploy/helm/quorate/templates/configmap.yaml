# Not part of the pod template: these change while a member is down, when a rolling update has to wait.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorate.fullname" . }}-bootstrap
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  initial-cluster: {{ include "quorate.members" . | quote }}
  initial-cluster-state: {{ .Values.initialClusterState | default (ternary "new" "existing" .Release.IsInstall) | quote }}
