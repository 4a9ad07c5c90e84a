cloud: azure
