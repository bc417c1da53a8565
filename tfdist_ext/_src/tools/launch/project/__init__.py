"""The files of a job on other hosts: what is sent, where it lives there, and what comes back."""
