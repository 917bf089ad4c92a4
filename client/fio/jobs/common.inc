# What all jobs have in common. The variables are described in docs/use/fio.md.
ioengine=external:${ENGINE}
directory=${DIRECTORY}
filename_format=fio.$jobnum
size=${SIZE}
numjobs=${JOBS}
runtime=${RUNTIME}
time_based
direct=1
fallocate=none
group_reporting
iodepth_batch_submit=0
iodepth_batch_complete_min=1
iodepth_batch_complete_max=1024
