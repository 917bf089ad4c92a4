# A user cannot keep root's schedule from having a snapshot of each day (protocol SN9).
up --storage 1
install -d -o 1000 lab
fails_with reserved as 1000 "penstock snapshot create lab daily-$(date -u +%F)"
as 1000 'penstock snapshot schedule lab --daily 1'
within 30 'ls lab/.snapshots | grep daily'
penstock snapshot schedule lab --daily 7
within 30 'penstock snapshot list lab --json | grep "creator.: 0"'
fails_with 'only root' as 1000 'penstock snapshot remove lab $(ls lab/.snapshots)'
