{{- include "quorate.validate" . }}
{{- $jwt := include "quorate.jwt" . }}
{{- $fullname := include "quorate.fullname" . }}
{{- /* An upgrade with --reuse-values may lack them. */}}
{{- $backup := .Values.backup | default dict }}
{{- $restore := $backup.restore | default dict }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $fullname }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  {{- with .Values.recoverFrom }}
  # All pods have the same settings, so the one that is forced runs alone.
  replicas: 1
  ordinals: {start: {{ splitList "-" . | last }}}
  {{- else }}
  replicas: {{ .Values.replicaCount }}
  {{- end }}
  serviceName: {{ include "quorate.headless" . }}
  # The members of a new cluster wait for each other, so they have to start together. guard.yaml makes updates safe.
  podManagementPolicy: {{ .Values.podManagementPolicy | default "Parallel" }}
  {{- if include "quorate.holdsPods" . }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  # Without a partition, a deleted pod may come back with the old settings, such as those of `recoverFrom`.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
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
      {{- include "quorate.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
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
          {{- include "quorate.container" $ | nindent 10 }}
          command: [quorate, utl, backup, restore, --skip-existing]
          # Without a token, the cluster gets that of --new-history, which keeps the old members out.
          args:
            - {{ print "--from=" (include "quorate.backupUrl" $) | quote }}
            - --data-dir=/var/lib/quorate/data
            - --name=$(ETCD_NAME)
            - --initial-advertise-peer-urls={{ include "quorate.peerUrl" $ }}
            - --initial-cluster={{ include "quorate.members" $ }}
            {{- if $restore.privateKeySecret }}
            - --private-key=/etc/quorate/backup/key
            {{- end }}
            {{- range regexSplit "\\s+" (trim .) -1 }}
            - {{ quote . }}
            {{- end }}
          resources: {{- include "quorate.render" (list $ $.Values.resources) | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            {{- include "quorate.certificateMounts" $ | trim | nindent 12 }}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- if $restore.privateKeySecret }}
            - {name: backup-key, mountPath: /etc/quorate/backup, readOnly: true}
            {{- end }}
      {{- end }}
      containers:
        - name: etcd
          {{- include "quorate.container" $ | nindent 10 }}
          command: [quorate]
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
            {{- include "quorate.certificateMounts" $ | trim | nindent 12 }}
            {{- if include "quorate.foundingRecord" . }}
            - {name: founding-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- if .Values.limits }}
            - {name: limits, mountPath: /etc/quorate/limits, readOnly: true}
            {{- end }}
            {{- if $jwt }}
            - {name: token-key, mountPath: /etc/quorate/token, readOnly: true}
            {{- end }}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        {{- include "quorate.sharedVolumes" . | trim | nindent 8 }}
        {{- if and $restore.flags $restore.privateKeySecret }}
        - name: backup-key
          secret:
            secretName: {{ tpl $restore.privateKeySecret . }}
            defaultMode: 0400
        {{- end }}
        {{- if .Values.limits }}
        - name: limits
          configMap: {name: {{ include "quorate.fullname" . }}-limits}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- if $jwt }}
        - name: token-key
          secret:
            secretName: {{ tpl .Values.auth.token.privateKey.existingSecret . }}
            defaultMode: 0400
        {{- end }}
        {{- with include "quorate.foundingRecord" . }}
        # A member with data needs no token. One without data waits until Kubernetes has filled in these files.
        - name: founding-token
          secret:
            secretName: {{ . }}
            optional: true
            items: [{key: token, path: token}, {key: ca.crt, path: ca.crt}, {key: namespace, path: namespace}]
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
