{{- if .Values.backup.claim }}
{{- if not .Values.servers }}
{{- fail "backup.claim needs servers; make the backups of another cluster where its servers run" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
{{ include "penstock.metadata" (list . "backup") }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        spec:
          {{- include "penstock.placement" (list . .Values.controller) | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "penstock.image" . | nindent 14 }}
              command:
                - sh
                - -ec
                - |
                  penstock admin backup create /backups/backup-`date +%F-%H%M%S` --cluster /etc/penstock/cluster.toml
                  find /backups -maxdepth 1 -name 'backup-*' -mtime +{{ int .Values.backup.keepDays }} -exec rm -r {} +
              securityContext: {allowPrivilegeEscalation: false}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: key, mountPath: /etc/penstock, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ .Values.backup.claim | quote }}}}
            - {name: key, secret: {secretName: {{ .Release.Name }}-backup-key, defaultMode: 256}}
{{- end }}
