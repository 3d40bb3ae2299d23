{{- with .Values.rollback }}
apiVersion: v1
kind: Pod
metadata: {name: {{ . }}-rollback}
spec:
  {{- include "unprivileged" $ | nindent 2 }}
  restartPolicy: Never
  nodeSelector: { {{- include "machineLabel" $ }}: {{ . }}}
  tolerations: {{ toJson $.Values.validators.tolerations }}
  # The disk is attached to the validator's machine.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {cybermesh/validator: {{ . }}}}}
  containers:
    - name: rollback
      {{- include "validatorContainer" $ | nindent 6 }}
      args: [node, rollback, --home, /data/node, --yes]
      volumeMounts: [{name: data, mountPath: /data}, {name: secret, mountPath: /secret, readOnly: true}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-{{ . }}-0}}
    - {name: secret, secret: {secretName: {{ . }}, defaultMode: 288}}
{{- end }}
