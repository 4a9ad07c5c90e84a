# @package _global_
# Everything is on.
{}
