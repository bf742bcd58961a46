{{- include "quorate.validate" . }}
{{- $global := .Values.global | default dict }}
{{- $repository := include "quorate.repository" . }}
{{- $jwt := and .Values.auth.token.privateKey.existingSecret (dig "enabled" true .Values.auth.token) (ne (toString .Values.auth.token.type) "simple") }}
{{- $fullname := include "quorate.fullname" . }}
{{- $domain := include "quorate.domain" . }}
{{- $client := ternary "https" "http" .Values.auth.client.secureTransport }}
{{- $peer := ternary "https" "http" .Values.auth.peer.secureTransport }}
{{- $members := list }}
{{- range until (int .Values.replicaCount) }}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:%d" $fullname . $peer $fullname . $domain (int $.Values.containerPorts.peer)) }}
{{- end }}
{{- /* An upgrade with --reuse-values may lack them. */}}
{{- $backup := .Values.backup | default dict }}
{{- $restore := $backup.restore | default dict }}
{{- $image := printf "%s%s" $repository (ternary (print "@" .Values.image.digest) (print ":" (.Values.image.tag | default .Chart.AppVersion)) (not (empty .Values.image.digest))) }}
{{- $pullPolicy := .Values.image.pullPolicy | default (ternary "Never" "IfNotPresent" (eq $repository "quorate")) }}
{{- $peerUrl := printf "%s://$(ETCD_NAME).%s:%d" $peer $domain (int .Values.containerPorts.peer) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $fullname }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "quorate.headless" . }}
  # The members of a new cluster wait for each other, so they have to start together. Updates still go pod by pod.
  podManagementPolicy: {{ .Values.podManagementPolicy | default "Parallel" }}
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ include "quorate.render" (list $ .) | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- include "quorate.render" (list $ .) | nindent 8 }}
      {{- end }}
    spec:
      # Without a name here, Kubernetes keeps the account of a release that is taken over, which Helm deletes.
      serviceAccountName: {{ $backup.serviceAccountName | default "default" }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with include "quorate.securityContext" (list . .Values.podSecurityContext) }}
      securityContext: {{- . | nindent 8 }}
      {{- end }}
      {{- with concat ($global.imagePullSecrets | default list) (.Values.image.pullSecrets | default list) }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ if kindIs "map" . }}{{ tpl .name $ }}{{ else }}{{ tpl . $ }}{{ end }}
        {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- include "quorate.render" (list $ .) | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- include "quorate.render" (list $ .) | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- include "quorate.render" (list $ .) | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- include "quorate.render" (list . .Values.affinity) | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "quorate.selector" . | nindent 20 }}
        {{- end }}
      {{- with $restore.flags }}
      initContainers:
        - name: restore
          image: {{ $image | quote }}
          imagePullPolicy: {{ $pullPolicy }}
          command: [quorate, utl, backup, restore, --skip-existing]
          args:
            - {{ print "--from=" $backup.to | quote }}
            - --data-dir=/var/lib/quorate/data
            - --name=$(ETCD_NAME)
            - --initial-advertise-peer-urls={{ $peerUrl }}
            - --initial-cluster={{ join "," $members }}
            - {{ print "--initial-cluster-token=" $.Values.initialClusterToken | quote }}
            {{- if $restore.privateKeySecret }}
            - --private-key=/etc/quorate/backup/key
            {{- end }}
            {{- range regexSplit "\\s+" (trim .) -1 }}
            - {{ quote . }}
            {{- end }}
          {{- with include "quorate.securityContext" (list $ $.Values.containerSecurityContext) }}
          securityContext: {{- . | nindent 12 }}
          {{- end }}
          env:
            - name: ETCD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          {{- with $backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ tpl . $ }}}
          {{- end }}
          resources: {{- include "quorate.render" (list $ $.Values.resources) | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- if $restore.privateKeySecret }}
            - {name: backup-key, mountPath: /etc/quorate/backup, readOnly: true}
            {{- end }}
      {{- end }}
      containers:
        - name: etcd
          image: {{ $image | quote }}
          imagePullPolicy: {{ $pullPolicy }}
          command: [quorate]
          {{- with include "quorate.securityContext" (list . .Values.containerSecurityContext) }}
          securityContext: {{- . | nindent 12 }}
          {{- end }}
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
              value: {{ printf "%s://$(ETCD_NAME).%s:%d" $client $domain (int .Values.containerPorts.client) }}
            - name: ETCD_LISTEN_PEER_URLS
              value: {{ printf "%s://0.0.0.0:%d" $peer (int .Values.containerPorts.peer) }}
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: {{ $peerUrl }}
            - name: ETCD_LISTEN_METRICS_URLS
              value: {{ printf "http://0.0.0.0:%d" (int .Values.containerPorts.metrics) }}
            - name: ETCD_INITIAL_CLUSTER
              value: {{ join "," $members }}
            - name: ETCD_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: {{ $fullname }}-bootstrap, key: initial-cluster-state}}
            - name: ETCD_INITIAL_CLUSTER_TOKEN
              value: {{ .Values.initialClusterToken | quote }}
            - name: ETCD_LOG_LEVEL
              value: {{ .Values.logLevel }}
            {{- with include "quorate.memoryBudget" . }}
            - name: QUORATE_MEMORY_BUDGET_BYTES
              value: {{ quote . }}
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
            {{- include "quorate.tls" (dict "side" "client" "prefix" "ETCD_" "tls" .Values.auth.client) | nindent 12 }}
            {{- end }}
            {{- if .Values.auth.peer.secureTransport }}
            {{- include "quorate.tls" (dict "side" "peer" "prefix" "ETCD_PEER_" "tls" .Values.auth.peer) | nindent 12 }}
            {{- end }}
            {{- with .Values.auth.token }}
            {{- if $jwt }}
            - name: ETCD_AUTH_TOKEN
              value: {{ printf "jwt,priv-key=/etc/quorate/token/%s,sign-method=%s,ttl=%s" .privateKey.filename .signMethod .ttl }}
            {{- end }}
            {{- end }}
            {{- range $name, $value := dict "TO" $backup.to "INTERVAL" $backup.interval "RETENTION" $backup.retention "PUBLIC_KEY" $backup.publicKey }}
            {{- /* A retention of 0 is a value. */}}
            {{- if not (has (toString $value) (list "" "<nil>")) }}
            - name: QUORATE_BACKUP_{{ $name }}
              value: {{ toString $value | quote }}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnvVars }}
            {{- include "quorate.render" (list $ .) | nindent 12 }}
            {{- end }}
          {{- with $backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ tpl . $ }}}
          {{- end }}
          ports:
            - {name: client, containerPort: {{ .Values.containerPorts.client }}}
            - {name: peer, containerPort: {{ .Values.containerPorts.peer }}}
            - {name: metrics, containerPort: {{ .Values.containerPorts.metrics }}}
          # A member that waits for the others is alive. A restart would not help it.
          startupProbe:
            httpGet: {port: metrics, path: /livez}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {port: metrics, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {port: metrics, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 3
          resources: {{- include "quorate.render" (list . .Values.resources) | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            {{- if .Values.auth.client.secureTransport }}
            - {name: client-certificate, mountPath: /etc/quorate/client, readOnly: true}
            {{- end }}
            {{- if .Values.auth.peer.secureTransport }}
            - {name: peer-certificate, mountPath: /etc/quorate/peer, readOnly: true}
            {{- end }}
            {{- if $jwt }}
            - {name: token-key, mountPath: /etc/quorate/token, readOnly: true}
            {{- end }}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        {{- with $backup.existingClaim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ tpl . $ }}}
        {{- end }}
        {{- if and $restore.flags $restore.privateKeySecret }}
        - name: backup-key
          secret:
            secretName: {{ tpl $restore.privateKeySecret . }}
            defaultMode: 0400
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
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
        {{- if $jwt }}
        - name: token-key
          secret:
            secretName: {{ tpl .Values.auth.token.privateKey.existingSecret . }}
            defaultMode: 0400
        {{- end }}
  {{- if .Values.persistence.enabled }}
  # Kubernetes does not let it change either.
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- with .Values.persistence.annotations }}
        annotations: {{- include "quorate.render" (list $ .) | nindent 10 }}
        {{- end }}
        {{- with .Values.persistence.labels }}
        labels: {{- include "quorate.render" (list $ .) | nindent 10 }}
        {{- end }}
      spec:
        accessModes: {{- toYaml .Values.persistence.accessModes | nindent 10 }}
        {{- with .Values.persistence.selector }}
        selector: {{- include "quorate.render" (list $ .) | nindent 10 }}
        {{- end }}
        {{- with include "quorate.storageClass" . }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "quorate.size" . }}
  {{- end }}
