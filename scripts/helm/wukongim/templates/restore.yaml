{{- if .Values.restore }}
{{- if not .Release.IsInstall }}
{{- fail "restore is only for an installation. To start the nodes, upgrade with --set restore=false" }}
{{- end }}
# Not an init container of the first pod, because that would restore the old backup again after the loss of its volume.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "wukongim.name" . }}-restore
  labels: {{- merge (include "wukongim.labels" . | fromYaml) (dig "hooks" "podLabels" dict .Values.AsMap) | toYaml | nindent 4 }}
  {{- with dig "hooks" "podAnnotations" dict .Values.AsMap }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "wukongim.podFields" . | nindent 2 }}
  {{- with .Values.affinity }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: restore
      {{- include "wukongim.firstNodeContainerFields" . | nindent 6 }}
      resources: {{- toYaml .Values.resources | nindent 8 }}
      command: [sleep, infinity]
      workingDir: /root/wukongim
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ include "wukongim.name" . }}-0}
    - name: config
      configMap: {name: {{ include "wukongim.name" . }}}
    {{- include "wukongim.nodeVolumes" . | nindent 4 }}
---
# The StatefulSet finds this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ include "wukongim.name" . }}-0
  labels: {{- include "wukongim.nodeLabels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec: {{- include "wukongim.claimSpec" . | nindent 2 }}
{{- end }}
