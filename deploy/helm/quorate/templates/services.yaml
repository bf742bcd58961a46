# For clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.fullname" . }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- include "quorate.render" (list $ .) | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  ports:
    - {name: client, port: {{ .Values.service.ports.client }}, targetPort: client}
    - {name: peer, port: {{ .Values.service.ports.peer }}, targetPort: peer}
  selector: {{- include "quorate.selector" . | nindent 4 }}
---
# Gives each member a name. Members find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.headless" . }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: client, port: {{ .Values.containerPorts.client }}, targetPort: client}
    - {name: peer, port: {{ .Values.containerPorts.peer }}, targetPort: peer}
  selector: {{- include "quorate.selector" . | nindent 4 }}
