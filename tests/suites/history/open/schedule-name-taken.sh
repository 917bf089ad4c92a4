# The owner of a directory takes snapshots with the names that the schedule of root is going to use. Root then gets none, and no warning.
# Right: a user cannot keep the snapshots of root from being taken.
up --storage 1
mkdir lab; chown 1000 lab
as 1000 'penstock snapshot create lab daily-$(date -u +%F); echo results > lab/f'
penstock snapshot schedule lab --daily 7
within 30 'ls lab/.snapshots/*/f' || wrong "the schedule has taken no snapshot"
