{{- with include "quorate.foundingRecord" . }}
{{- $labels := include "quorate.labels" $ }}
# The members write the ConfigMap of this name, and no manifest has it. So no upgrade and no GitOps tool resets it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: false
---
# A token of its own lets the pods keep their account, which may have pull secrets or a cloud role.
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: {{ . }}
  labels: {{- $labels | nindent 4 }}
  annotations: {kubernetes.io/service-account.name: {{ . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ . }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ . }}], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ . }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ . }}}
subjects:
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace | quote }}}
{{- if not $.Values.persistence.enabled }}
---
# Without volumes, nothing outlives the release. So the members fill a ConfigMap that is deleted with it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ . }}
  labels: {{- $labels | nindent 4 }}
{{- end }}
{{- end }}
