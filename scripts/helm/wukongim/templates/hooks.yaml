{{- /* The scale-down is no preStop hook, because a pod that stops cannot tell it from a restart. A rollback is a repair,
and takes no new values, so the quorum is not checked for it. */}}
{{- $hooks := dict "scale-down" "pre-upgrade,pre-rollback" }}
{{- if not (or .Values.allowUnreadyPods .Values.restore) }}
{{- $_ := set $hooks "quorum" "pre-upgrade" }}
{{- end }}
{{- /* `helm upgrade --reuse-values` ignores the defaults of a new chart, so they are here. */}}
{{- $options := .Values.hooks | default dict }}
{{- /* Only for `helm upgrade`. Argo CD runs hooks before its first sync too, when the node's Secrets may not exist. */}}
{{- if and .Release.IsUpgrade (dig "check" true $options) }}
{{- $_ := set $hooks "check" "pre-upgrade" }}
{{- end }}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "16Mi") "limits" (dict "cpu" "200m" "memory" "64Mi") }}
{{- range $hook, $events := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "wukongim.name" $ }}-{{ $hook }}
  labels: {{- include "wukongim.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-weight: {{ eq $hook "scale-down" | ternary 1 0 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # Ends a Job whose pod starts late or never, before Helm gives up.
  activeDeadlineSeconds: 295
  template:
    metadata:
      {{- $labels := set (include "wukongim.releaseLabels" $ | fromYaml) "app.kubernetes.io/component" $hook }}
      labels: {{- merge $labels ($options.podLabels | default dict) | toYaml | nindent 8 }}
      {{- $annotations := deepCopy ($options.podAnnotations | default dict) }}
      {{- if eq $hook "check" }}
      {{- /* The ConfigMap still has the old settings while the hooks run. */}}
      {{- $_ := set $annotations "wukongim/config" (include "wukongim.config" $) }}
      {{- end }}
      {{- with $annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "wukongim.podFields" $ | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: {{ $hook }}
          resources: {{- $options.resources | default $resources | toYaml | nindent 12 }}
      {{- if eq $hook "check" }}
          {{- include "wukongim.firstNodeContainerFields" $ | nindent 10 }}
          # Its warnings about memory and disk are about this Job, and do not fail it.
          command: [wksupervisor, check, --config, /etc/wukongim/config/wk.yaml]
          workingDir: /root/wukongim
          terminationMessagePolicy: FallbackToLogsOnError
      volumes:
        - {name: data, emptyDir: {}}
        - name: config
          downwardAPI:
            items: [{path: wk.yaml, fieldRef: {fieldPath: "metadata.annotations['wukongim/config']"}}]
        {{- include "wukongim.nodeVolumes" $ | nindent 8 }}
      {{- else }}
          {{- include "wukongim.containerFields" $ | nindent 10 }}
          command:
            - bash
            - -c
            - | {{- printf "%s\n%s" ($.Files.Get "files/pods.sh") ($.Files.Get (printf "files/%s.sh" $hook)) | trim | nindent 14 }}
          env:
            - name: OLD_REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ include "wukongim.name" $ }}, key: replicas, optional: true}
            - {name: NEW_REPLICAS, value: {{ $.Values.replicas | quote }}}
            - {name: POD_PREFIX, value: {{ include "wukongim.name" $ }}}
            - {name: POD_DOMAIN, value: {{ include "wukongim.podDomain" $ }}}
            - {name: SECRETS_DIR, value: /etc/wukongim/secrets}
          volumeMounts:
            - {name: secrets, mountPath: /etc/wukongim/secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "wukongim.secretName" $ }}
            defaultMode: 0440
            items: [{key: managerToken, path: managerToken}, {key: managerPassword, path: managerPassword}]
            # Argo CD runs the hooks before its first sync too, when the Secret may not exist yet.
            optional: true
      {{- end }}
{{- end }}
