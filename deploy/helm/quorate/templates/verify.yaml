{{- $backup := .Values.backup | default dict }}
{{- $verify := $backup.verify | default dict }}
{{- if $verify.schedule }}
{{- /* With the members' labels, the services and the disruption budget would take its pod for a member. */}}
{{- $labels := include "quorate.render" (list . (.Values.podLabels | default dict)) | fromYaml }}
{{- range $key, $_ := include "quorate.selector" . | fromYaml }}{{ $_ := unset $labels $key }}{{ end }}
{{- $_ := set $labels "app.kubernetes.io/component" "backup-verify" }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "quorate.fullname" . | trunc 45 | trimSuffix "-" }}-verify
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  schedule: {{ $verify.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Retention may delete an object that the first try has listed.
      backoffLimit: 1
      template:
        metadata:
          labels: {{- toYaml $labels | nindent 12 }}
          {{- with .Values.podAnnotations }}
          annotations: {{- include "quorate.render" (list $ .) | nindent 12 }}
          {{- end }}
        spec:
          {{- include "quorate.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: verify
              {{- include "quorate.container" . | nindent 14 }}
              command: [quorate, utl, backup, verify]
              args:
                - {{ print "--from=" (include "quorate.backupUrl" .) | quote }}
                - --temp-dir=/scratch
                {{- if $verify.privateKeySecret }}
                - --private-key=/etc/quorate/backup/key
                {{- end }}
              resources: {{- include "quorate.render" (list . ($verify.resources | default .Values.resources)) | nindent 16 }}
              volumeMounts:
                - {name: scratch, mountPath: /scratch}
                {{- include "quorate.certificateMounts" . | trim | nindent 16 }}
                {{- if $backup.existingClaim }}
                - {name: backup, mountPath: /backup, readOnly: true}
                {{- end }}
                {{- if $verify.privateKeySecret }}
                - {name: backup-key, mountPath: /etc/quorate/backup, readOnly: true}
                {{- end }}
          volumes:
            - name: scratch
              emptyDir: {}
            {{- include "quorate.sharedVolumes" . | trim | nindent 12 }}
            {{- with $verify.privateKeySecret }}
            - name: backup-key
              secret:
                secretName: {{ tpl . $ }}
                defaultMode: 0400
            {{- end }}
{{- end }}
