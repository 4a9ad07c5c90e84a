url: ""
format: auto
command: ""
