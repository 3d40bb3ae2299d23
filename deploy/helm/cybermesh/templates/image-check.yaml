# Runs each image once before an upgrade changes anything. With a mistyped image, `helm upgrade` thus fails, and no
# gateway or agent is replaced by a pod that cannot start.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-image-check
  annotations: {helm.sh/hook: pre-upgrade, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded"}
spec:
  backoffLimit: 0
  # Helm waits for five minutes.
  activeDeadlineSeconds: 280
  template:
    metadata: {labels: {{ include "labels" (list . "image-check") }}}
    spec:
      {{- include "unprivileged" . | nindent 6 }}
      restartPolicy: Never
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchExpressions: [{key: {{ include "machineLabel" . }}, operator: Exists}]}}
      tolerations: {{ toJson .Values.validators.tolerations }}
      containers:
        - name: version
          {{- include "container" . | nindent 10 }}
          args: [--version]
          resources: {{ toJson .Values.clients.resources }}
        {{- if .Values.validators.image }}
        - name: validator
          {{- include "validatorContainer" . | nindent 10 }}
          args: [--version]
          resources: {{ toJson .Values.clients.resources }}
        {{- end }}
        {{- if or .Values.gateways .Values.forward.config }}
        - name: copy
          image: {{ quote .Values.copyImage }}
          {{- include "confined" . | nindent 10 }}
          command: [sh, -c, ":"]
          resources: {{ toJson .Values.clients.resources }}
        {{- end }}
