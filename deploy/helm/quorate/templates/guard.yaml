{{- with include "quorate.guard" . }}
{{- $fullname := include "quorate.fullname" $ }}
# Under `Parallel`, a rolling update deletes the highest outdated pod even if a lower one is down, and asks no disruption
# budget. This policy refuses that deletion. The controller tries again, so the update goes on when the member is back.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- include "quorate.guardMetadata" $ | nindent 2 }}
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  # A fault of the policy must not keep people and kubelets from deleting pods.
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ $.Release.Namespace | quote }}}
    objectSelector:
      matchLabels: {{- include "quorate.selector" $ | nindent 8 }}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
  matchConditions:
    - name: by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    # A deletion may ask twice, and the budget lacks the pod by then.
    - name: for-the-first-time
      expression: "!has(oldObject.metadata.deletionTimestamp)"
    - name: of-a-ready-member
      expression: >-
        oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.name == '{{ $fullname }}') &&
        oldObject.status.phase == 'Running' &&
        oldObject.status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True')
  validations:
    # `recoverFrom` stops the other members on purpose.
    - expression: {{ ternary "params.status.disruptionsAllowed > 0" "true" (empty $.Values.recoverFrom) | quote }}
      message: >-
        another member is not ready, so the update waits. To give that member the new settings now, delete its pod
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{- include "quorate.guardMetadata" $ | nindent 2 }}
spec:
  policyName: {{ . }}
  paramRef: {name: {{ $fullname }}, namespace: {{ $.Release.Namespace | quote }}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}
