{{- $classes := list (include "penstock.clusterClass" .) (include "penstock.nodeClass" .) | compact | uniq }}
{{- if and $classes (dig "quota" true (.Values.priority | default (dict))) }}
# An API server can admit the pods of a priority class only in namespaces that have a quota for it, even one without limits.
apiVersion: v1
kind: ResourceQuota
{{ include "penstock.metadata" (list . "priority") }}
spec:
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: {{ toJson $classes }}}]
{{- end }}
