{{/* The names follow the rule that most charts share, so that the objects of another chart can be taken over. */}}
{{- define "quorate.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{- define "quorate.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 63 | trimSuffix "-" -}}
{{- else if contains (include "quorate.name" .) .Release.Name -}}
{{- .Release.Name | trunc 63 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "quorate.name" .) | trunc 63 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "quorate.headless" -}}
{{- printf "%s-headless" (include "quorate.fullname" .) | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{/* The name of the founding record, or nothing. An upgrade with --reuse-values may lack the value. */}}
{{- define "quorate.foundingRecord" -}}
{{- if ne (toString .Values.foundingRecord) "false" }}{{ include "quorate.fullname" . }}-founding{{ end -}}
{{- end -}}

{{/* The name of the admission policy, which has no namespace, or nothing. An upgrade with --reuse-values may lack the value. */}}
{{- define "quorate.guard" -}}
{{- if and .Values.pdb.create (ne (toString .Values.pdb.guardUpdates) "false") -}}
{{ include "quorate.fullname" . }}.{{ .Release.Namespace }}.updates
{{- end -}}
{{- end -}}

{{- define "quorate.guardMetadata" -}}
name: {{ include "quorate.guard" . }}
labels: {{- include "quorate.labels" . | nindent 2 }}
annotations:
  # Once no policy reads disruption budgets, an API server stops watching them until it restarts. So the guard of a
  # release that is installed again would be blind. Without its budget, the guard does nothing.
  helm.sh/resource-policy: keep
  argocd.argoproj.io/sync-wave: "-1"
{{- end -}}

{{/*
Not empty if this upgrade must replace no pod: a member is not ready, and no guard is in force. That includes the upgrade
that brings the guard, because Helm applies it after the StatefulSet.
*/}}
{{- define "quorate.holdsPods" -}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.fullname" .) -}}
{{- $members := dig "spec" "replicas" 0 $existing | int -}}
{{- if and (gt $members 1) (lt (dig "status" "readyReplicas" 0 $existing | int) $members) -}}
{{- $guard := include "quorate.guard" . -}}
{{- if not (and $guard (lookup "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicyBinding" "" $guard)) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{/* The domain in which each pod has a name. */}}
{{- define "quorate.domain" -}}
{{- printf "%s.%s.svc.%s" (include "quorate.headless" .) .Release.Namespace .Values.clusterDomain -}}
{{- end -}}

{{- define "quorate.identity" -}}
app.kubernetes.io/name: {{ include "quorate.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: etcd
{{- end -}}

{{/* Kubernetes does not let the selector of a StatefulSet change, so that of one that exists stays. */}}
{{- define "quorate.selector" -}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.fullname" .) -}}
{{- $kept := dig "spec" "selector" "matchLabels" dict $existing -}}
{{- coalesce .Values.selectorLabels $kept (include "quorate.identity" . | fromYaml) | toYaml -}}
{{- end -}}

{{- define "quorate.labels" -}}
{{ merge (include "quorate.selector" . | fromYaml) (include "quorate.identity" . | fromYaml) | toYaml }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The storage class of a member's volume. A global value does not change that of a StatefulSet that exists. */}}
{{- define "quorate.storageClass" -}}
{{- $class := coalesce (.Values.global).storageClass .Values.persistence.storageClass (.Values.global).defaultStorageClass -}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.fullname" .) -}}
{{- range (dig "spec" "volumeClaimTemplates" list $existing) -}}
{{- if and (eq .metadata.name "data") (ne (toString $class) (toString $.Values.persistence.storageClass)) -}}
{{- $class = ternary (.spec.storageClassName | default "-") "" (hasKey .spec "storageClassName") -}}
{{- end -}}
{{- end -}}
{{- $class | default "" -}}
{{- end -}}

{{/* The size of a member's volume. Kubernetes does not let it change, so the size of a StatefulSet that exists stays. */}}
{{- define "quorate.size" -}}
{{- $size := "16Gi" -}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.fullname" .) -}}
{{- range (dig "spec" "volumeClaimTemplates" list $existing) -}}
{{- if eq .metadata.name "data" -}}
{{- $size = .spec.resources.requests.storage -}}
{{- end -}}
{{- end -}}
{{- .Values.persistence.size | default $size -}}
{{- end -}}

{{/*
The memory budget of a pod that has a memory request but no limit, by the member's own rule for a limit. Otherwise the
budget would follow the machine's RAM, and pods above their request are evicted first. Empty if the user sets the budget.
*/}}
{{- define "quorate.memoryBudget" -}}
{{- $resources := include "quorate.render" (list . (.Values.resources | default dict)) | fromYaml -}}
{{- $request := ($resources.requests).memory -}}
{{- $isSet := include "quorate.render" (list . (.Values.extraEnvVars | default list)) | contains "QUORATE_MEMORY_BUDGET_BYTES" -}}
{{- if and $request (not ($resources.limits).memory) (not $isSet) -}}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]+$" (toString $request) -}}
{{- $factor := get $units $unit | required (printf "resources.requests.memory: write %v with a unit such as Mi or Gi" $request) -}}
{{- mulf (trimSuffix $unit (toString $request)) $factor 0.25 | int64 | max 67108864 | min 1073741824 -}}
{{- end -}}
{{- end -}}

{{/* The variables for TLS. `side` is client or peer, `prefix` begins the variables' names. */}}
{{- define "quorate.tls" -}}
{{- $dir := printf "/etc/quorate/%s" .side -}}
- name: {{ .prefix }}CERT_FILE
  value: {{ printf "%s/%s" $dir .tls.certFilename }}
- name: {{ .prefix }}KEY_FILE
  value: {{ printf "%s/%s" $dir .tls.certKeyFilename }}
{{- if or .tls.enableAuthentication .tls.caFilename }}
- name: {{ .prefix }}TRUSTED_CA_FILE
  value: {{ printf "%s/%s" $dir (.tls.caFilename | default "ca.crt") }}
{{- end }}
{{- if .tls.enableAuthentication }}
- name: {{ .prefix }}CLIENT_CERT_AUTH
  value: "true"
{{- end }}
{{- end -}}

{{/* A value as YAML, with the templates in it rendered. Takes a list of the root context and the value. */}}
{{- define "quorate.render" -}}
{{- $value := last . -}}
{{- tpl (ternary $value (toYaml $value) (kindIs "string" $value)) (first .) -}}
{{- end -}}

{{/* The image without its tag. */}}
{{- define "quorate.repository" -}}
{{- $registry := (.Values.global).imageRegistry | default .Values.image.registry | default "" -}}
{{- list $registry (trimPrefix (print $registry "/") .Values.image.repository) | compact | join "/" -}}
{{- end -}}

{{/* A security context, or nothing if it is disabled. Takes a list of the root context and the value. */}}
{{- define "quorate.securityContext" -}}
{{- $root := first . -}}
{{- $context := last . | default dict -}}
{{- $adapt := ((($root.Values.global).compatibility).openshift).adaptSecurityContext | default "auto" -}}
{{- if or (eq $adapt "force") (and (eq $adapt "auto") ($root.Capabilities.APIVersions.Has "security.openshift.io/v1")) -}}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" -}}
{{- end -}}
{{- if dig "enabled" true $context -}}
{{- omit $context "enabled" | toYaml -}}
{{- end -}}
{{- end -}}
