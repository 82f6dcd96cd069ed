apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "wukongim.name" . }}
  labels: {{- include "wukongim.labels" . | nindent 4 }}
data:
  wk.yaml: | {{- include "wukongim.config" . | nindent 4 }}
  # The scale-down hook reads this before an upgrade or a rollback changes it.
  replicas: {{ ternary 0 .Values.replicas .Values.restore | quote }}
