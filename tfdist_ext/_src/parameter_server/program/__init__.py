"""What is traced for one step: what runs on a worker, and what on the servers?"""
