{{- /* The scale-down is no preStop hook, because a pod that stops cannot tell it from a restart. A rollback is a repair,
and takes no new values, so the quorum is not checked for it. Helm runs the hooks in the order of their names. */}}
{{- $hooks := dict "scale-down" "pre-upgrade,pre-rollback" }}
{{- if not (or .Values.allowUnreadyPods .Values.restore) }}
{{- $_ := set $hooks "quorum" "pre-upgrade" }}
{{- end }}
{{- range $hook, $events := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "wukongim.name" $ }}-{{ $hook }}
  labels: {{- include "wukongim.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # Ends a Job whose pod starts late or never, before Helm gives up.
  activeDeadlineSeconds: 295
  template:
    metadata:
      labels:
        {{- include "wukongim.releaseLabels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $hook }}
    spec:
      {{- include "wukongim.podFields" $ | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: {{ $hook }}
          {{- include "wukongim.containerFields" $ | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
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
            - {name: TOKEN_FILE, value: /etc/wukongim/secrets/managerToken}
          volumeMounts:
            - {name: secrets, mountPath: /etc/wukongim/secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "wukongim.secretName" $ }}
            defaultMode: 0440
            items: [{key: managerToken, path: managerToken}]
{{- end }}
