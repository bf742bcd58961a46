{{/* What the members share with the tools that read their backup, so that those reach the store as they do. */}}

{{- define "quorate.pod" -}}
{{- $global := .Values.global | default dict }}
{{- $backup := .Values.backup | default dict -}}
# Without a name here, Kubernetes keeps the account of a release that is taken over, which Helm deletes.
serviceAccountName: {{ $backup.serviceAccountName | default "default" }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with include "quorate.securityContext" (list . .Values.podSecurityContext) }}
securityContext: {{- . | nindent 2 }}
{{- end }}
{{- with concat ($global.imagePullSecrets | default list) (.Values.image.pullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ tpl .name $ }}{{ else }}{{ tpl . $ }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- include "quorate.render" (list $ .) | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- include "quorate.render" (list $ .) | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "quorate.container" -}}
{{- $repository := include "quorate.repository" . }}
{{- $image := printf "%s%s" $repository (ternary (print "@" .Values.image.digest) (print ":" (.Values.image.tag | default .Chart.AppVersion)) (not (empty .Values.image.digest))) }}
{{- $pullPolicy := .Values.image.pullPolicy | default (ternary "Never" "IfNotPresent" (eq $repository "quorate")) -}}
image: {{ $image | quote }}
imagePullPolicy: {{ $pullPolicy }}
{{- with include "quorate.securityContext" (list . .Values.containerSecurityContext) }}
securityContext: {{- . | nindent 2 }}
{{- end }}
{{ include "quorate.environment" . }}
{{- end -}}

{{- define "quorate.peerUrl" -}}
{{- printf "%s://$(MY_POD_NAME).%s:%d" (ternary "https" "http" .Values.auth.peer.secureTransport) (include "quorate.domain" .) (int .Values.containerPorts.peer) -}}
{{- end -}}

{{- define "quorate.members" -}}
{{- $members := list -}}
{{- range until (int .Values.replicaCount) -}}
{{- $name := printf "%s-%d" (include "quorate.fullname" $) . -}}
{{- $members = append $members (printf "%s=%s" $name (include "quorate.peerUrl" $ | replace "$(MY_POD_NAME)" $name)) -}}
{{- end -}}
{{- join "," $members -}}
{{- end -}}

{{/* Not empty if the members sign tokens. */}}
{{- define "quorate.jwt" -}}
{{- if and .Values.auth.token.privateKey.existingSecret (dig "enabled" true .Values.auth.token) (ne (toString .Values.auth.token.type) "simple") }}true{{ end -}}
{{- end -}}

{{- define "quorate.backupUrl" -}}
{{- $to := (.Values.backup).to | default "" -}}
{{- $to -}}
{{- if (.Values.backup).caSecret }}{{ ternary "&" "?" (contains "?" $to) }}ca-file=/etc/quorate/store/ca.crt{{ end -}}
{{- end -}}

{{/* A variable in extraEnvVars replaces the chart's own: server-side apply refuses a list that has a name twice. */}}
{{- define "quorate.environment" -}}
{{- $extra := include "quorate.render" (list . (.Values.extraEnvVars | default list)) | fromYamlArray }}
{{- $names := list }}
{{- $added := list }}
{{- range $extra }}
{{- /* The chart's values refer to this one, so it has to come before them. */}}
{{- if ne .name "MY_POD_NAME" }}{{ $names = append $names .name }}{{ $added = append $added . }}{{ end }}
{{- end }}
{{- $own := list }}
{{- range (include "quorate.ownVariables" . | fromYaml).env }}
{{- if not (has .name $names) }}{{ $own = append $own . }}{{ end }}
{{- end -}}
env: {{- concat $own $added | toYaml | nindent 2 }}
{{- with (.Values.backup).existingSecret }}
envFrom:
  - secretRef: {name: {{ tpl . $ }}}
{{- end }}
{{- end -}}

{{- define "quorate.ownVariables" -}}
{{- $fullname := include "quorate.fullname" . }}
{{- $domain := include "quorate.domain" . }}
{{- $client := ternary "https" "http" .Values.auth.client.secureTransport }}
{{- $peer := ternary "https" "http" .Values.auth.peer.secureTransport }}
{{- $jwt := include "quorate.jwt" . }}
{{- $backup := .Values.backup | default dict -}}
env:
  # For $(NAME) in extraEnvVars.
  - name: MY_POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: MY_POD_IP
    valueFrom: {fieldRef: {fieldPath: status.podIP}}
  - name: MY_STS_NAME
    value: {{ $fullname | quote }}
  - name: ETCD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: ETCD_DATA_DIR
    value: /var/lib/quorate/data
  - name: ETCD_LISTEN_CLIENT_URLS
    value: {{ printf "%s://0.0.0.0:%d" $client (int .Values.containerPorts.client) }}
  - name: ETCD_ADVERTISE_CLIENT_URLS
    value: {{ printf "%s://$(MY_POD_NAME).%s:%d" $client $domain (int .Values.containerPorts.client) }}
  - name: ETCD_LISTEN_PEER_URLS
    value: {{ printf "%s://0.0.0.0:%d" $peer (int .Values.containerPorts.peer) }}
  - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
    value: {{ include "quorate.peerUrl" . }}
  - name: ETCD_LISTEN_METRICS_URLS
    value: {{ printf "http://0.0.0.0:%d" (int .Values.containerPorts.metrics) }}
  - name: ETCD_INITIAL_CLUSTER
    valueFrom: {configMapKeyRef: {name: {{ $fullname }}-bootstrap, key: initial-cluster}}
  - name: ETCD_INITIAL_CLUSTER_STATE
    valueFrom: {configMapKeyRef: {name: {{ $fullname }}-bootstrap, key: initial-cluster-state}}
  - name: ETCD_INITIAL_CLUSTER_TOKEN
    value: {{ .Values.initialClusterToken | quote }}
  {{- with include "quorate.foundingRecord" . }}
  - name: QUORATE_FOUNDING_RECORD
    value: {{ . }}
  {{- end }}
  # A learner is never ready, so it would hold up each rolling update.
  - name: QUORATE_AUTO_PROMOTE
    value: "true"
  {{- if .Values.recoverFrom }}
  - name: ETCD_FORCE_NEW_CLUSTER
    value: "true"
  {{- end }}
  - name: ETCD_LOG_LEVEL
    value: {{ .Values.logLevel }}
  {{- with include "quorate.memoryBudget" . }}
  - name: QUORATE_MEMORY_BUDGET_BYTES
    value: {{ quote . }}
  {{- end }}
  {{- if .Values.limits }}
  - name: QUORATE_LIMITS_FILE
    value: /etc/quorate/limits/limits.yml
  {{- end }}
  {{- with .Values.autoCompactionMode }}
  - name: ETCD_AUTO_COMPACTION_MODE
    value: {{ . }}
  {{- end }}
  {{- with .Values.autoCompactionRetention }}
  - name: ETCD_AUTO_COMPACTION_RETENTION
    {{- /* A number from a file is a float, and a million would be printed as 1e+06. */}}
    value: {{ ternary . (toJson .) (kindIs "string" .) | quote }}
  {{- end }}
  {{- if .Values.auth.client.secureTransport }}
  {{- include "quorate.tls" (dict "side" "client" "prefix" "ETCD_" "tls" .Values.auth.client) | nindent 2 }}
  {{- end }}
  {{- if .Values.auth.peer.secureTransport }}
  {{- include "quorate.tls" (dict "side" "peer" "prefix" "ETCD_PEER_" "tls" .Values.auth.peer) | nindent 2 }}
  {{- end }}
  {{- with .Values.auth.token }}
  {{- if $jwt }}
  - name: ETCD_AUTH_TOKEN
    value: {{ printf "jwt,priv-key=/etc/quorate/token/%s,sign-method=%s,ttl=%s" .privateKey.filename .signMethod .ttl }}
  {{- end }}
  {{- end }}
  {{- range $name, $value := dict "TO" (include "quorate.backupUrl" .) "INTERVAL" $backup.interval "RETENTION" $backup.retention "PUBLIC_KEY" $backup.publicKey }}
  {{- /* A retention of 0 is a value. */}}
  {{- if not (has (toString $value) (list "" "<nil>")) }}
  - name: QUORATE_BACKUP_{{ $name }}
    value: {{ toString $value | quote }}
  {{- end }}
  {{- end }}
{{- end -}}

{{/* Each of them may have the CA of the store. */}}
{{- define "quorate.certificateMounts" -}}
{{- if .Values.auth.client.secureTransport }}
- {name: client-certificate, mountPath: /etc/quorate/client, readOnly: true}
{{- end }}
{{- if .Values.auth.peer.secureTransport }}
- {name: peer-certificate, mountPath: /etc/quorate/peer, readOnly: true}
{{- end }}
{{- if (.Values.backup).caSecret }}
- {name: store-ca, mountPath: /etc/quorate/store, readOnly: true}
{{- end }}
{{- end -}}

{{- define "quorate.sharedVolumes" -}}
{{- $backup := .Values.backup | default dict }}
{{- with $backup.existingClaim }}
- name: backup
  persistentVolumeClaim: {claimName: {{ tpl . $ }}}
{{- end }}
{{- if .Values.auth.client.secureTransport }}
- name: client-certificate
  secret:
    secretName: {{ tpl (required "auth.client.existingSecret names the secret with the certificate for clients" .Values.auth.client.existingSecret) . }}
    defaultMode: 0400
{{- end }}
{{- if .Values.auth.peer.secureTransport }}
- name: peer-certificate
  secret:
    secretName: {{ tpl (required "auth.peer.existingSecret names the secret with the certificate for members" .Values.auth.peer.existingSecret) . }}
    defaultMode: 0400
{{- end }}
{{- with $backup.caSecret }}
- name: store-ca
  secret:
    secretName: {{ tpl . $ }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}
{{- end -}}
