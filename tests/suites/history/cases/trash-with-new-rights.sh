# A user who gets access to a directory does not get what was removed while it was private (protocol HI2).
up --storage 1
mkdir -m 777 home; penstock fileset set home --trash 1d
as 1001 'mkdir -m 700 home/job && cd home/job && echo secret > token && rm token && chmod 777 .'
! as 1000 'penstock trash restore home/job/token && grep secret home/job/token' || wrong "another user has read the removed file"
