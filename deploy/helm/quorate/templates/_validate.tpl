{{/* What `values` has at the dotted `path`: "set", "cleared" (false), or nothing. */}}
{{- define "quorate.state" -}}
{{- $value := .values -}}
{{- range splitList "." .path -}}
  {{- if kindIs "map" $value }}{{ $value = get $value . }}{{ else }}{{ $value = "" }}{{ end -}}
{{- end -}}
{{- if eq (toString $value) "false" }}cleared{{ else if $value }}set{{ end -}}
{{- end -}}

{{/* Fails with all security values that would have no effect. It prints no value, because some are passwords. */}}
{{- define "quorate.validate" -}}
{{- $values := .Values.AsMap -}}
{{- $faults := list -}}

{{- range $group := .Files.Get "files/unsupported.yaml" | fromYamlArray -}}
  {{- if ne (include "quorate.state" (dict "values" $values "path" (get $group "unlessCleared"))) "cleared" -}}
    {{- range $state, $paths := pick $group "set" "cleared" -}}
      {{- range $paths -}}
        {{- if eq (include "quorate.state" (dict "values" $values "path" .)) $state -}}
          {{- $faults = append $faults (printf "%s: %s" . $group.advice) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- $auth := .Values.auth -}}
{{- $backup := .Values.backup | default dict -}}
{{- $restore := $backup.restore | default dict -}}
{{- $verify := $backup.verify | default dict -}}
{{- $unknown := dict
  "auth" (omit $auth "client" "peer" "token" "rbac")
  "auth.rbac" (omit ($auth.rbac | default dict) "create" "enabled" "rootPassword" "existingSecret" "existingSecretPasswordKey" "allowNoneAuthentication")
  "auth.token" (omit $auth.token "enabled" "type" "privateKey" "signMethod" "ttl")
  "auth.token.privateKey" (omit $auth.token.privateKey "existingSecret" "filename")
  "backup" (omit $backup "to" "interval" "retention" "publicKey" "existingSecret" "serviceAccountName" "existingClaim" "caSecret" "restore" "verify")
  "backup.verify" (omit $verify "schedule" "privateKeySecret" "resources")
  "backup.restore" (omit $restore "flags" "privateKeySecret") -}}
{{- range $side, $tls := pick $auth "client" "peer" -}}
  {{- $rest := omit $tls "secureTransport" "useAutoTLS" "existingSecret" "enableAuthentication" "certFilename" "certKeyFilename" "caFilename" -}}
  {{- $_ := set $unknown (print "auth." $side) $rest -}}
  {{- range $key, $value := pick $tls "enableAuthentication" "existingSecret" "caFilename" -}}
    {{- if and $value (not $tls.secureTransport) -}}
      {{- $faults = append $faults (printf "auth.%s.%s: it needs auth.%s.secureTransport=true" $side $key $side) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $section, $rest := $unknown -}}
  {{- range $key, $_ := $rest -}}
    {{- $faults = append $faults (printf "%s.%s: there is no such value, see values.yaml" $section $key) -}}
  {{- end -}}
{{- end -}}

{{- $to := $backup.to | default "" -}}
{{- if and (not $to) (or $backup.publicKey $backup.existingSecret $backup.existingClaim $backup.caSecret $restore.flags $verify.schedule) -}}
  {{- $faults = append $faults "backup: it needs backup.to" -}}
{{- end -}}
{{- if ne (hasPrefix "file:///backup" $to) (not (empty $backup.existingClaim)) | or (and $to (not (regexMatch "^(s3://|az://|file:///backup(/|$))" $to))) -}}
  {{- $faults = append $faults "backup.to: it is s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, or file:///backup/NAME with backup.existingClaim" -}}
{{- end -}}
{{- if and $backup.caSecret (regexMatch "^file:|[?&]ca[-_]file=" $to) -}}
  {{- $faults = append $faults "backup.caSecret: it needs a backup.to with s3:// or az://, and without ca-file" -}}
{{- end -}}
{{- if and $verify.schedule $backup.publicKey (not $verify.privateKeySecret) -}}
  {{- $faults = append $faults "backup.verify.schedule: an encrypted backup needs backup.verify.privateKeySecret" -}}
{{- end -}}
{{- if and $restore.flags (not (and (contains "--history" $restore.flags) (contains "--bump-revision" $restore.flags) (contains "--new-history" $restore.flags))) -}}
  {{- $faults = append $faults "backup.restore.flags: all members need the same state. Take the flags from `quorate utl backup restore --dry-run`" -}}
{{- end -}}

{{- $token := $auth.token -}}
{{- $type := $token.type | default "" -}}
{{- if not (has $type (list "" "jwt" "simple")) -}}
  {{- $faults = append $faults "auth.token.type: it is jwt or simple" -}}
{{- else if and (dig "enabled" true $token) (ne $type "simple") (not $token.privateKey.existingSecret) -}}
  {{- range $key, $default := dict "type" "" "signMethod" "RS256" "ttl" "10m" -}}
    {{- if ne (get $token $key | default $default | toString) $default -}}
      {{- $faults = append $faults (printf "auth.token.%s: the chart generates no key. Name one in auth.token.privateKey.existingSecret" $key) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- if ne (.Values.metrics.podMonitor.scheme | default "http") "http" -}}
  {{- $faults = append $faults "metrics.podMonitor.scheme: the metrics port has no TLS" -}}
{{- end -}}

{{- range include "quorate.render" (list . .Values.extraEnvVars) | fromYamlArray -}}
  {{- $open := has (toString .value | lower) (list "yes" "true" "1") -}}
  {{- if or (hasPrefix "ETCD_ROOT_PASSWORD" .name) (and (eq .name "ALLOW_NONE_AUTHENTICATION") (not $open)) -}}
    {{- $faults = append $faults (printf "extraEnvVars: only Bitnami's image reads %s. Use `etcdctl user add root` and `etcdctl auth enable`" .name) -}}
  {{- end -}}
{{- end -}}

{{- $survivor := toString .Values.recoverFrom -}}
{{- if not (has $survivor (list "" "<nil>")) -}}
  {{- if not (regexMatch (printf "^%s-(0|[1-9][0-9]*)$" (include "quorate.fullname" .)) $survivor) -}}
    {{- $faults = append $faults (printf "recoverFrom: it is the name of a pod, such as %s-0" (include "quorate.fullname" .)) -}}
  {{- end -}}
{{- end -}}

{{- if $faults -}}
  {{- fail (printf "these values would have no effect; replace or remove them:\n  %s" (join "\n  " $faults)) -}}
{{- end -}}
{{- end -}}
