"""Work queues: the replicas that run jobs, and the job stores that hold them."""
