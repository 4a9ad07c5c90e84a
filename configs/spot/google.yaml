cloud: google
