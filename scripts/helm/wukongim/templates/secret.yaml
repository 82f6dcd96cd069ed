{{- if not (or .Values.existingSecret (lookup "v1" "Secret" .Release.Namespace (include "wukongim.name" .))) }}
# A hook that is rendered only while the Secret is missing. So no upgrade, rollback or uninstallation changes it, and
# operators may edit it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "wukongim.name" . }}
  labels: {{- include "wukongim.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
data:
  clusterToken: {{ randAlphaNum 32 | b64enc }}
  managerToken: {{ randAlphaNum 32 | b64enc }}
  managerPassword: {{ randAlphaNum 20 | b64enc }}
{{- end }}
